x-list: {items: [2]}
services:
  web:
    command: new
    environment: [C=override, D]
    ports: ["80:80", "443:443"]
    volumes: [./new:/data]
    dns: [8.8.8.8]
    labels: [b=2]
    cap_add: [NET_ADMIN, SYS_TIME]
    healthcheck: {test: [CMD, new]}
    logging: {driver: local}
    depends_on: [reset]
    networks: {front: {aliases: [new]}, default: }
    build: {target: dev}
    ulimits: {nofile: 3}
    secrets: [{source: two, target: /run/secrets/one}]
  reset:
    ports: !reset []
    environment: {A: !reset null}
    volumes: !override [/b]
    user: !reset null
  removed: !reset null
networks: {front: {labels: {b: "2"}}}
---
services: {reset: {hostname: second-document}}
