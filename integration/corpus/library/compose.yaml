# An application with each kind of dependency, on two networks.
x-defaults: &defaults
  restart: unless-stopped
  environment:
    PASSWORD: ${PASSWORD:?choose a password}

services:
  database:
    <<: *defaults
    image: example.com/database:${TAG}
    volumes: [books:/var/lib/books]
    healthcheck: {test: [CMD-SHELL, database-ready --quiet], interval: 1s, retries: 30}
    networks:
      back: {aliases: [sql]}
  migrate:
    image: example.com/migrate:${TAG}
    depends_on:
      database: {condition: service_healthy}
    networks: [back]
  catalog:
    <<: *defaults
    image: example.com/catalog:${TAG}
    env_file: catalog.env
    depends_on:
      database: {condition: service_healthy}
      migrate: {condition: service_completed_successfully}
    networks: [front, back]
  gateway:
    <<: *defaults
    image: example.com/gateway
    container_name: library-gateway
    ports: ["8080:80"]
    volumes: ["./pages:/srv/pages", "/var/run/docker.sock:/var/run/docker.sock:ro"]
    depends_on: [catalog]
    networks: [front]

networks:
  front: {external: true}
  back:

volumes:
  books:
