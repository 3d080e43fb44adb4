scope: pg

consul:
  host: 127.0.0.1:8500
  register_service: true
  service_check_interval: 2s

restapi:
  listen: 0.0.0.0:8008

postgresql:
  listen: 0.0.0.0:5432
  data_dir: /var/lib/postgresql/data/pg
  basebackup: {checkpoint: fast}
  authentication:
    superuser: {username: postgres}
    replication: {username: replicator}
  pg_hba:
    - host all all 127.0.0.1/32 trust
    - host all all all scram-sha-256
    - host replication replicator all scram-sha-256

# Only a new cluster reads this section. Later, use `patronictl edit-config`.
bootstrap:
  initdb: [data-checksums, encoding: UTF8]
  post_bootstrap: create-app
  dcs:
    ttl: 20
    loop_wait: 2
    retry_timeout: 8
    synchronous_mode: true
    synchronous_mode_strict: true
    postgresql:
      use_pg_rewind: true
      remove_data_directory_on_rewind_failure: true
      parameters:
        unix_socket_directories: /tmp
        wal_sender_timeout: 10s
        wal_receiver_timeout: 10s
