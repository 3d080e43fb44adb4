global:
  scrape_interval: 1s
scrape_configs:
  - job_name: containers
    docker_sd_configs:
      - host: unix://SOCKET
        refresh_interval: 1s
        filters:
          - name: label
            values: [scrape=true]
