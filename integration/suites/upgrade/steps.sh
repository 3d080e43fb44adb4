# Shell functions that create state with one version of shoal and examine it with another.
# The state contains absolute paths, so it always lies in /srv.
export SHOAL_ROOT=/srv/shoal
cd /srv

# The image has no programs, which keeps the recording small.
BUSYBOX=/bin/busybox:/busybox:ro

start_node() {
    shoal mesh up --detach --name one --listen 10.9.0.1:4700 --cpus 4 --memory 2g
}

deploy() {
    shoal compose -p shop up --detach
    shoal stack deploy -c stack.yaml --wait site
}

create_state() {
    echo from-image > marker
    tar -c marker | shoal import - localhost/tiny:1
    shoal network create --subnet 10.55.0.0/24 --label zone=inner back
    shoal volume create --label keep=yes notes
    shoal run --name writer -v $BUSYBOX -v notes:/notes --network back --ip 10.55.0.9 \
        --mac-address 02:00:00:00:00:09 -p 127.0.0.1:81-82:81-82/udp --expose 90 --add-host db:10.0.0.1 \
        --ulimit nofile=100:200 --security-opt no-new-privileges --stop-signal QUIT --ipc shareable \
        --uts host --memory 64m -e A=b -l a=b localhost/tiny:1 \
        /busybox sh -c 'cat /marker /own /notes/note 2>/dev/null; echo from-layer > /own; echo from-volume > /notes/note'
    shoal create --name joined --network container:writer --pid host --restart on-failure:3 localhost/tiny:1 /none
    common="image: localhost/tiny:1
    stop_signal: KILL
    extra_hosts: ['db:10.0.0.1']
    ulimits: {nofile: {soft: 100, hard: 200}}
    security_opt: ['no-new-privileges:true']"
    cat > compose.yaml <<END
services:
  cart:
    $common
    command: /busybox sleep 1000
    ports: ['8081:80', '127.0.0.1:53:53/udp']
    expose: [90]
    ipc: private
    volumes: ['$BUSYBOX', 'items:/items']
    networks: {default: {aliases: [basket]}}
volumes: {items: {}}
END
    cat > stack.yaml <<END
services:
  web:
    $common
    command: /busybox httpd -f -h /run/secrets
    ports: ['8080:80']
    volumes: ['$BUSYBOX']
    secrets: [word]
    configs: [page]
    deploy: {update_config: {monitor: 1s}, restart_policy: {delay: 1s}}
secrets: {word: {external: true}}
configs: {page: {file: marker}}
END
    start_node
    echo from-secret | shoal secret create word -
    shoal kv put color blue
    shoal node update --label-add rack=1 self
    deploy
    shoal route create --name site --service site_web:80 /word
    shoal kv put --consistent leader first
    shoal project create team
    shoal robot create team/ci --ttl 3650d
    echo a-long-password | shoal user create ada --password-stdin
    shoal project member add team ada --role developer
    shoal job create --name nightly --schedule '0 3 29 2 *' localhost/tiny:1 /none
    shoal job pause nightly
    shoal alert rules create never --expr 'vector(0)>1'
    shoal network create --driver overlay wide
}

# Prints facts that neither an upgrade nor a reboot nor `deploy` may change.
report() {
    shoal image inspect localhost/tiny:1 | jq -cS '.[] | [.Id, .RootFS]'
    shoal network inspect back shop_default | jq -cS '.[] | [.Name, .Id, .IPAM.Config[0].Subnet, .Labels.zone]'
    shoal volume inspect notes shop_items | jq -cS '.[] | [.Name, .Mountpoint, .Labels.keep]'
    shoal inspect writer joined shop-cart-1 | jq -cS '.[] | [.Name, .Id, .Image],
        (.Config | {Cmd, Labels, ExposedPorts, StopSignal}),
        (.HostConfig | {NetworkMode, PortBindings, Ulimits, ExtraHosts, SecurityOpt, IpcMode, PidMode, UTSMode,
            Memory, RestartPolicy})'
    shoal logs writer
    shoal kv get --consistent leader; echo
    shoal user ls -o json | jq -ce '.[] | [.name, .role, .projects]'
    shoal robot ls -o json | jq -ce '.[] | [.name, .role]'
    shoal network inspect wide | jq -ce '.[] | [.Id, .IPAM.Config[0].Subnet]'
    for table in service secret config route kv node-policy alert-rules; do
        curl -fsS --unix-socket $SHOAL_ROOT/run/node.sock http://node/v1/rows/$table |
            jq -ceS '.. | objects | select(.table) | [.table, .id, (.version.Shared | .generation, .time_ms)]'
    done
}
