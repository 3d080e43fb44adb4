# A second run must change nothing.
- hosts: localhost
  gather_facts: false
  module_defaults:
    community.docker.docker_swarm_service: {image: "busybox:latest", command: [sleep], args: ["86400"], stop_signal: SIGKILL}
  tasks:
    - community.docker.docker_network: {name: wide, driver: overlay, attachable: true, labels: {a: b}, appends: true}
    - community.docker.docker_secret: {name: word, data: text}
    - community.docker.docker_config: {name: page, data: text}
    - community.docker.docker_swarm_service: {name: plain}
    - community.docker.docker_swarm_service:
        name: web
        replicas: 0
        env: {B: "1", A: "2"}
        labels: {a: b}
        container_labels: {c: d}
        networks: [{name: wide, aliases: [www]}]
        publish: [{published_port: 8080, target_port: 80}, {target_port: 81, protocol: udp}]
        mounts: [{type: volume, source: data, target: /a, labels: {a: b}}, {source: /tmp, target: /b, readonly: true}]
        secrets: [{secret_name: word}]
        configs: [{config_name: page, filename: /page}]
        limits: {cpus: 0.5, memory: 64M}
        reservations: {memory: 8M}
        placement: {constraints: [node.role == manager], preferences: [{spread: node.labels.zone}]}
        restart_config: {condition: on-failure, delay: 2s, max_attempts: 3}
        update_config: {parallelism: 2, order: start-first, failure_action: rollback}
        healthcheck: {test: "true", interval: 1m}
        logging: {driver: json-file, options: {max-size: 1m}}
        hosts: {a: 10.0.0.1}
        cap_add: [NET_ADMIN]
        stop_grace_period: 3s
