# A second run must change nothing. `count` limits the number of containers.
- hosts: localhost
  gather_facts: false
  module_defaults:
    community.docker.docker_container: {image: busybox, command: [sleep, "86400"], stop_signal: KILL}
  vars:
    containers:
      - name: database
        volumes: ["data:/a", "data:/b:rw", "/tmp/:/c:ro", /anonymous]
        mounts: [{source: data, target: /d}, {source: new, target: /e, labels: {a: b}}]
        networks: [{name: front, aliases: [db], ipv4_address: 10.5.0.9}]
        published_ports: ["127.0.0.1:8080:80"]
      - {name: plain}
      - {name: strict, comparisons: {"*": strict}, env: {A: b}, log_driver: json-file, log_options: {tag: a}}
      - {name: ports, published_ports: ["81", "0:82", "8053:53/udp", "9000-9001:90-91", "[::1]:8083:83"]}
      - {name: exposed, exposed_ports: ["70", 71/udp], publish_all_ports: true}
      - {name: tmpfs, tmpfs: ["/a:rw,size=1m", /b], mounts: [{type: tmpfs, target: /c, tmpfs_mode: "1770"}]}
      - name: binds
        mounts: [{type: bind, source: /tmp, target: /a, read_only: true, consistency: cached}]
      - {name: inherited, volumes_from: [database], volume_driver: local, volumes: ["other:/o"]}
      - {name: limits, memory: 64M, memory_swap: 96M, memory_reservation: 32M, cpus: 0.5, pids_limit: 40}
      - {name: shares, cpu_shares: 300, cpuset_cpus: "0", shm_size: 1M, ulimits: ["nofile:99:999"]}
      - {name: health, healthcheck: {test: "true", interval: 1m, retries: 2}, comparisons: {healthcheck: strict}}
      - {name: restarts, restart_policy: on-failure, restart_retries: 3, stop_timeout: 1, init: false}
      - {name: secure, capabilities: [net_admin], cap_drop: [all], security_opts: ["no-new-privileges:true"]}
      - {name: devices, devices: ["/dev/null:/dev/n:r"], read_only: true, runtime: runc}
      - {name: identity, user: "7:8", groups: ["9"], hostname: h, domainname: d, working_dir: /tmp, labels: {a: b}}
      - {name: terminal, tty: true, interactive: true, detach: true, entrypoint: [env], auto_remove: true}
      - {name: resolver, dns_servers: [10.0.0.53], dns_search_domains: [a.test], etc_hosts: {a: 10.0.0.1}}
      - {name: logs, log_driver: json-file, log_options: {max-size: 1m, max-file: "2", compress: "true"}}
      - {name: on-host, network_mode: host, pid_mode: host, uts: host}
      - {name: sidecar, network_mode: "container:plain", pid_mode: "container:plain"}
      - {name: linked, links: ["plain:p"], sysctls: {net.ipv4.ip_forward: "1"}}
      - name: two-networks
        networks: [{name: front, links: ["database:sql"], mac_address: "02:00:00:00:00:0a"}, {name: bridge}]
        comparisons: {networks: strict}
      - {name: created, state: present, networks: [{name: front, aliases: [later]}]}
  tasks:
    - community.docker.docker_network:
        name: front
        appends: true
        attachable: true
        labels: {a: b}
        driver_options: {com.docker.network.driver.mtu: 1400}
        ipam_config: [{subnet: 10.5.0.0/24, iprange: 10.5.0.128/25}]
    - community.docker.docker_volume:
        name: data
        recreate: options-changed
        labels: {a: b}
        driver_options: {type: tmpfs, device: tmpfs, o: size=1m}
    - community.docker.docker_container: "{{ item }}"
      loop: "{{ containers[:count | int] }}"
      loop_control: {label: "{{ item.name }}"}
