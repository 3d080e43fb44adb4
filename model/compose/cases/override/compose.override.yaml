name: ""
include: [more.yaml]
services:
  app:
    environment: [!reset A]
    extra_hosts: {gone: !reset null, replaced: !override 2.2.2.2, both: 2.2.2.2}
    tmpfs: ["/a:size=1m"]
networks:
  same: {ipam: {config: [{subnet: 10.0.0.0/24, ip_range: 10.0.0.0/25}]}}
  other: {ipam: {config: [{subnet: 10.2.0.0/24}]}}
