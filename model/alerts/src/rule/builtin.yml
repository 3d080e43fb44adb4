# The built-in rules of shoal. They cover what the health conditions do not.
#
# To change them:    shoal alert rules inspect builtin > builtin.yml, edit that file,
#                    shoal alert rules load builtin.yml
# To disable them:   shoal alert rules load --name builtin /dev/null
# To restore them:   shoal alert rules rm builtin
groups:
  - name: hosts
    interval: 1m
    labels: {severity: warning}
    rules:
      - alert: MemoryPressure
        expr: >-
          node_memory_MemAvailable_bytes / node_memory_MemTotal_bytes < 0.05
          or node_memory_MemAvailable_bytes / node_memory_MemTotal_bytes
          and rate(node_pressure_memory_waiting_seconds_total[5m]) > 0.2
        for: 10m
        keep_firing_for: 5m
        annotations:
          summary: >-
            {{ $labels.node }} is short of memory: {{ $value | humanizePercentage }} is available
          next: "find the largest containers: shoal stats on {{ $labels.node }}"
      - alert: HighLoad
        expr: node_load5 / machine_cpu_cores > 2
        for: 15m
        keep_firing_for: 5m
        annotations:
          summary: '{{ $labels.node }} has a load of {{ printf "%.1f" $value }} for each processor'
          next: "find the busiest containers: shoal stats on {{ $labels.node }}"
      - alert: Watchdog
        expr: vector(1)
        labels: {severity: none}
        annotations:
          summary: This alert always fires, so that an outside monitor can notice its absence
          next: send it to such a monitor with a receiver that matches alertname=Watchdog

  - name: routes
    interval: 1m
    labels: {severity: warning}
    rules:
      # The condition route-errors reports a quarter of the answers at once, if a node has five
      # errors a minute. The part after `unless` omits those routes.
      - alert: RouteErrorRate
        expr: >-
          sum by (route) (rate(shoal_route_requests_total{code="5xx"}[5m]))
          / sum by (route) (rate(shoal_route_requests_total[5m])) > 0.05
          and sum by (route) (increase(shoal_route_requests_total{code="5xx"}[5m])) >= 5
          unless on (route) (
          sum by (route, node) (increase(shoal_route_requests_total{code="5xx"}[5m])) >= 25
          >= sum by (route, node) (increase(shoal_route_requests_total[5m])) / 4)
        for: 10m
        keep_firing_for: 5m
        annotations:
          summary: >-
            {{ $value | humanizePercentage }} of the answers of route {{ $labels.route }} have a
            status of 500 or more
          next: "find the failing requests: shoal grep 'source:access status:>=500'"

  - name: containers
    interval: 2m
    labels: {severity: warning}
    rules:
      # The condition out-of-memory reports the replicas of services, so the last line omits them.
      - alert: ContainerOutOfMemory
        expr: >-
          max_over_time(container_oom_events_total[10m]) > 0
          unless max_over_time(container_oom_events_total[10m])
          == container_oom_events_total offset 10m
          unless max_over_time(container_oom_events_total{service!="",project=""}[10m])
        annotations:
          summary: >-
            {{ $labels.name }} on {{ $labels.node }} ran out of memory, and the kernel killed a
            process
          next: "raise its limit: shoal update --memory SIZE {{ $labels.name }} on {{ $labels.node }}"
      - alert: ContainerNearMemoryLimit
        expr: container_memory_working_set_bytes / (container_spec_memory_limit_bytes > 0) > 0.9
        for: 10m
        keep_firing_for: 5m
        annotations:
          summary: >-
            {{ $labels.name }} on {{ $labels.node }} uses {{ $value | humanizePercentage }} of its
            memory limit
          next: >-
            raise the limit: {{ if and $labels.service (not $labels.project) -}}
            shoal service update --limit-memory SIZE {{ $labels.service }}
            {{- else }}shoal update --memory SIZE {{ $labels.name }}{{ end }}
      - alert: ContainerThrottled
        expr: >-
          rate(container_cpu_cfs_throttled_periods_total[2m])
          / rate(container_cpu_cfs_periods_total[2m]) > 0.5
        for: 15m
        keep_firing_for: 5m
        annotations:
          summary: >-
            {{ $labels.name }} on {{ $labels.node }} reaches its CPU limit in
            {{ $value | humanizePercentage }} of the time
          next: >-
            raise the limit: {{ if and $labels.service (not $labels.project) -}}
            shoal service update --limit-cpu CPUS {{ $labels.service }}
            {{- else }}shoal update --cpus CPUS {{ $labels.name }}{{ end }}

  - name: forecasts
    interval: 5m
    labels: {severity: warning}
    rules:
      - alert: DiskFullSoon
        expr: >-
          node_filesystem_avail_bytes < 0.4 * node_filesystem_size_bytes
          and predict_linear(node_filesystem_avail_bytes[1h], 4 * 3600) < 0
          and shoal_data_filesystem_info
        for: 20m
        keep_firing_for: 10m
        annotations:
          summary: >-
            the disk of {{ $labels.node }} will be full within 4 hours;
            {{ $value | humanize1024 }}B are free
          next: "free space on {{ $labels.node }}: shoal system df, shoal system prune"
      # The condition certificate-failing reports a failed renewal and an expired certificate.
      - alert: CertificateExpiresSoon
        expr: shoal_certificate_expiry_timestamp_seconds - time() < 7 * 86400 > 0
        for: 1h
        annotations:
          summary: >-
            the certificate {{ $labels.certificate }} expires in {{ $value | humanizeDuration }}
          next: "replace it; details: shoal route cert ls"
