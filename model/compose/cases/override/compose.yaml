name: kept
services:
  app:
    image: old
    user: app
    profiles: ["${OFF:-}"]
    dns: ["${DNS:-}", 1.1.1.1]
    environment: [A=1]
    extra_hosts: {gone: 1.1.1.1, replaced: 1.1.1.1, both: 1.1.1.1}
    tmpfs: ["/a:size=2m", /b]
    secrets: [key, {source: key, target: /key}]
    networks: [same, other]
  included: {image: old, user: included, volumes: ["data:/data"]}
networks:
  same: {ipam: {config: [{subnet: 10.0.0.0/24, gateway: 10.0.0.9}]}}
  other: {ipam: {config: [{subnet: 10.1.0.0/24}]}}
volumes: {data: {external: true}}
secrets: {key: {file: key}}
