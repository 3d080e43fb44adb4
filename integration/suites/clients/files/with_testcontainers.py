"""Starts a web server with Testcontainers for Python and talks to it from both sides."""

from urllib.request import urlopen

from testcontainers.core.container import DockerContainer
from testcontainers.core.network import Network
from testcontainers.core.wait_strategies import LogMessageWaitStrategy

SERVE = "sh -c 'echo $GREETING > /tmp/index.html; httpd -h /tmp; echo serving; exec sleep 1000'"

with Network() as network:
    web = DockerContainer("busybox:latest").with_command(SERVE).with_env("GREETING", "hello")
    web.with_exposed_ports(80).with_network(network).with_network_aliases("web")
    with web.waiting_for(LogMessageWaitStrategy("serving")):
        url = f"http://{web.get_container_host_ip()}:{web.get_exposed_port(80)}"
        print("published port:", urlopen(url).read())
        print("network alias:", web.exec("wget -qO- http://web"))
        print("failing command:", web.exec(["sh", "-c", "exit 3"]))
        print("logs:", web.get_logs())
