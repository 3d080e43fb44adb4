#!/usr/bin/env bash
# If a backend stops in the middle of a chunked response, HAProxy ends the stream of an HTTP/2 client
# normally, so the client takes half a response for the whole. A client of HTTP/1.1 notices the
# missing end. RFC 9112, section 8, calls such a message incomplete.
#
# Expected: curl fails with both protocols.
# Seen with Debian 12's HAProxy 2.6.12:
#
#     --http1.1: body 'half', curl exits with 18
#     --http2-prior-knowledge: body 'half', curl exits with 0
#
# Needs Debian 12 with HAProxy's libraries, curl and python3. Exits with 0 while HAProxy behaves so.
set -euo pipefail
place=$(mktemp -d)
trap 'rm -rf "$place"' EXIT
cd "$place"
apt-get download -qq haproxy=2.6.12-1+deb12u4 2>/dev/null
dpkg-deb -x haproxy_*.deb package
package/usr/sbin/haproxy -v | sed -n 1p

python3 - <<'PYTHON'
import socket, subprocess

backend, front = (socket.create_server(("127.0.0.1", 0)) for _ in range(2))
backend.settimeout(30)
with open("haproxy.cfg", "w") as file:
    file.write(f"""
global
    maxconn 10
listen web
    mode http
    timeout connect 30s
    timeout client 30s
    timeout server 30s
    bind fd@{front.fileno()}
    server one 127.0.0.1:{backend.getsockname()[1]}
""")
haproxy = subprocess.Popen(["package/usr/sbin/haproxy", "-q", "-f", "haproxy.cfg"], pass_fds=[front.fileno()])
codes = []
try:
    for protocol in ["--http1.1", "--http2-prior-knowledge"]:
        url = f"http://127.0.0.1:{front.getsockname()[1]}/"
        curl = subprocess.Popen(["curl", "-sN", "-m30", "--noproxy", "*", protocol, url], stdout=subprocess.PIPE)
        with backend.accept()[0] as connection:
            connection.recv(4096)
            connection.sendall(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n4\r\nhalf\r\n")
            # The backend stops only after the client has the first chunk.
            body = curl.stdout.read(4).decode()
        codes.append(curl.wait())
        print(f"{protocol}: body {body!r}, curl exits with {codes[-1]}")
finally:
    haproxy.kill()
    haproxy.wait()
raise SystemExit(codes != [18, 0])
PYTHON
