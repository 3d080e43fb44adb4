# A swarm stack with a global and a replicated service.
version: "3.8"

services:
  sensor:
    image: example.com/sensor:1
    configs: [{source: stations, target: /etc/stations}]
    networks: [readings]
    deploy: {mode: global}
  forecast:
    image: example.com/forecast:1
    ports: ["8080:80"]
    secrets: [token]
    networks: [readings, public]
    deploy:
      replicas: 2
      placement: {constraints: [node.labels.tier == web]}
      update_config: {order: start-first, monitor: 1s}

networks:
  readings: {driver: overlay}
  public: {external: true}

configs:
  stations: {file: ./stations.txt}

secrets:
  token: {external: true}
