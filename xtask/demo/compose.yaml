# A guest book: nginx in front, a small application, a database that keeps its rows in a volume of one node.
name: shop

services:
  web:
    image: ${REGISTRY}/shop/web:1.0
    environment:
      APP: app.shop.mesh
    ports: ["8080:80"]
    x-mesh:
      routes: [shop.localhost]
    hostname: "web{{.Task.Slot}}"
    stop_grace_period: 2s
    deploy:
      replicas: 5
      resources:
        limits: {memory: 64M, pids: 50}
        reservations: {memory: 16M}
      update_config: {parallelism: 2, order: start-first}

  app:
    image: ${REGISTRY}/shop/app:1.0
    environment:
      DATABASE: db.shop.mesh
    hostname: "app{{.Task.Slot}}"
    stop_grace_period: 2s
    deploy:
      replicas: 3
      resources:
        limits: {memory: 128M}

  db:
    image: ${REGISTRY}/shop/db:1.0
    volumes: ["rows:/data"]
    healthcheck:
      test: ["CMD", "redis-cli", "ping"]
      interval: 5s
    deploy:
      resources:
        limits: {memory: 128M}
      placement:
        constraints: ["node.hostname == n1"]    # its volume is there

volumes:
  rows: {}
