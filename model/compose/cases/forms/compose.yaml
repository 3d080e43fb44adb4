# The short and long forms of every key that has several.
version: "3.9"
x-defaults: &defaults
  image: app:${TAG:-latest}
  logging: {options: {max-file: 3, tag: }}
services:
  short:
    <<: *defaults
    x-note: [1.10, 0755]
    build: ./src
    command: sh -c 'echo "$$HOME" $1 $'
    entrypoint: ""
    env_file: app.env
    label_file: labels.txt
    environment:
      - &first FROM_SHELL
      - UNSET
      - SET=own
      - HASH=${HASH:-$2$14$/x}
    labels: [bare, empty=, a=b=c]
    ports: [80, "9-11:99-101/UDP", "[::1]::3", "1.2.3.4:5-9:4", "0:7", "::1:8:8", "8080:80", "8080:80"]
    expose: [1, 2/udp]
    volumes: [./a:/a, ~/b:/b:ro, /c/, "data:/d:nocopy", "/h/../h/:/h:rslave,Z", "./a/../up:/up:cached"]
    tmpfs: /tmp
    dns: 10.0.0.53
    extra_hosts: ["b:1.1.1.1", "a=[::1]", "b:2.2.2.2"]
    devices: [/dev/a, "/dev/b:/dev/c:r", vendor.com/gpu=all]
    gpus: all
    secrets: [key]
    configs: [site]
    ulimits: {nofile: 1}
    healthcheck: {test: exit 0, interval: 90s, timeout: 1500ms, retries: 0, start_period: 1d}
    links: ["long:other"]
    volumes_from: ["long:ro", "container:outside"]
    networks: [back]
    init: "yes"
    cpus: 0.1
    mem_limit: 1.5g
    memswap_limit: -1
    stop_grace_period: 1h
    pull_policy: if_not_present
  long:
    <<: [*defaults]
    build: {context: "https://example.com/app.git", args: [FROM_SHELL, UNSET], additional_contexts: {a: ./x}}
    command: [
      a,
      "b c"
    ]
    env_file: [{path: gone.env, required: false}, {path: app.env, format: raw}]
    environment: {*first : own, FLOAT: 1.10, OCTAL: 0755, BIG: 12345678.5, TIME: 22:22, FLAG: true, WORD: no}
    ports: [{target: 1, published: 2}, {target: "53", published: "53", protocol: udp, mode: host, host_ip: 127.0.0.1}]
    volumes:
      - {type: bind, source: x, target: /e}
      - {type: bind, source: ./x, target: /f, bind: {propagation: shared, create_host_path: false}}
      - {type: tmpfs, target: /g, tmpfs: {size: 1m, mode: 0777}}
      - {type: volume, source: data, target: /h, read_only: true, volume: {subpath: sub}}
    extra_hosts: {a: 1.1.1.1, b: ["::1", 2.2.2.2]}
    secrets: [{source: key, target: k, uid: "1", mode: 0400}, {source: token, mode: "440"}]
    ulimits: {nproc: {soft: 1, hard: 2}}
    sysctls: {net.core.somaxconn: 1024}
    depends_on: {optional: {condition: service_healthy, required: false}}
    networks: {default: {}, back: {aliases: [sql], priority: 1}, old: }
    blkio_config: {weight: 30, device_read_bps: [{path: /dev/a, rate: 1k}]}
    post_start: [{command: a b, environment: [A]}]
    develop: {watch: [{path: ., action: rebuild}]}
    deploy:
      replicas: "2"
      labels: [team=shop]
      resources: {limits: {cpus: 2, memory: 1G}, reservations: {devices: [{capabilities: [gpu]}]}}
      update_config: {delay: 0s, parallelism: 0, max_failure_ratio: 0.3, order: start-first}
      restart_policy: {delay: 0s}
      placement: {constraints: [node.role == manager], preferences: [{spread: node.labels.zone}]}
  sidecar: {image: x, network_mode: "service:short"}
  optional: {image: x, profiles: [debug], env_file: gone.env}
networks:
  back: {internal: true, ipam: {config: [{subnet: 10.1.0.0/24}]}}
  old: {external: {name: outside}}
  unused:
volumes:
  data: {driver: local, driver_opts: {o: bind, type: none, device: ./x}}
secrets: {key: {file: ./key.pem}, token: {environment: FROM_SHELL}}
configs: {site: {content: "port=${PORT-80}"}}
