# A stack with labels for a Traefik that another stack would run.
services:
  site:
    image: example.com/site:1
    networks: [proxy]
    deploy:
      replicas: 3
      labels:
        traefik.enable: "true"
        traefik.http.routers.site.rule: Host(`shop.test`) || Host(`www.shop.test`)
        traefik.http.routers.site.tls: "true"
        traefik.http.services.site.loadbalancer.server.port: "80"
  orders:
    image: example.com/orders:1
    networks: [default, proxy]
    deploy:
      labels:
        - traefik.enable=true
        - traefik.docker.network=proxy
        - traefik.http.routers.orders.rule=Host(`orders.${DOMAIN?}`)
        - traefik.http.routers.orders.entrypoints=https
        - traefik.http.routers.orders.tls.certresolver=acme
        - traefik.http.services.orders.loadbalancer.server.port=5000
  admin:
    image: example.com/admin:1
    networks: [proxy]
    deploy:
      labels:
        - traefik.enable=true
        - traefik.http.routers.plain.rule=Host(`admin.${DOMAIN?}`)
        - traefik.http.routers.plain.entrypoints=http
        - traefik.http.routers.plain.middlewares=defined-elsewhere
        - traefik.http.routers.admin.rule=Host(`admin.${DOMAIN?}`)
        - traefik.http.routers.admin.entrypoints=https
        - traefik.http.routers.admin.tls=true
        - traefik.http.routers.admin.middlewares=login
        - traefik.http.middlewares.login.basicauth.users=${ACCOUNT?}
        - traefik.http.services.admin.loadbalancer.server.port=9000

networks:
  proxy: {external: true}
