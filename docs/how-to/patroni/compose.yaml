services:
  db:
    image: example/patroni:1
    environment:
      PATRONI_NAME: "{{.Node.Hostname}}"
    configs: [{source: patroni, target: /etc/patroni.yml}]
    secrets: [superuser, replication, api, app]
    volumes: ["data:/var/lib/postgresql/data"]
    stop_grace_period: 30s
    deploy:
      replicas: 3
      placement: {max_replicas_per_node: 1}
    x-mesh:
      consul: write
      ready: {http: {path: /readiness, port: 8008}}

  # This service stands for your application.
  app:
    image: example/patroni:1
    entrypoint: [sleep, infinity]
    init: true
    environment:
      PGHOST: primary.pg.service.consul
      PGUSER: app
      PGPASSFILE: /run/secrets/pgpass
      PGTARGETSESSIONATTRS: read-write
      PGCONNECT_TIMEOUT: "2"
    secrets: [{source: pgpass, uid: "999", mode: 0o400}]

volumes:
  data:

configs:
  patroni: {file: patroni.yml}

secrets:
  superuser: {file: secrets/superuser}
  replication: {file: secrets/replication}
  api: {file: secrets/api}
  app: {file: secrets/app}
  pgpass: {file: secrets/pgpass}
