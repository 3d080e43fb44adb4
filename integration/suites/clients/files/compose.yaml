services:
  web:
    image: busybox
    command: [sh, -c, "echo ${GREETING:-hello} > /data/index.html; echo serving; exec httpd -f -p 80 -h /data"]
    stop_signal: SIGKILL
    ports: ["8080:80"]
    volumes: ["data:/data"]
    healthcheck:
      test: [CMD, wget, -qO-, "http://127.0.0.1"]
      interval: 1s
      timeout: 60s
      retries: 200
  worker:
    image: busybox
    command: [sleep, "1000"]
    stop_signal: SIGKILL
    depends_on:
      web:
        condition: service_healthy
volumes:
  data:
