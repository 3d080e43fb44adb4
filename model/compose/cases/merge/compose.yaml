name: Merged.Project
x-list: {items: [1], keep: true}
services:
  base: {image: base, environment: [A=base, B=base], ports: ["1:1"], cap_add: [NET_ADMIN]}
  web:
    extends: base
    command: [old]
    environment: {B: web, C: web, D: web}
    ports: ["80:80"]
    volumes: [./old:/data, /keep]
    dns: 1.1.1.1
    labels: {a: "1"}
    healthcheck: {test: [CMD, old], interval: 1s}
    logging: {driver: syslog, options: {tag: old}}
    depends_on: {base: {condition: service_healthy, restart: true}}
    networks: {front: {aliases: [old]}}
    build: ./web
    ulimits: {nofile: {soft: 1, hard: 2}}
    secrets: [one]
  reset: {image: x, ports: ["1:1"], environment: {A: "1", B: "2"}, volumes: [/a], user: nobody}
  removed: {image: x}
networks: {front: {labels: [a=1]}}
secrets: {one: {file: one}, two: {file: two}}
