"""A mail server and a webhook that append what they get to FOLDER/inbox, as lines of JSON."""

import email.policy
import http.server
import json
import ssl
import sys
import threading
import time

from aiosmtpd.controller import Controller
from aiosmtpd.smtp import SMTP, AuthResult

folder = sys.argv[1]


def record(to, **fields):
    with open(f"{folder}/inbox", "a") as inbox:
        inbox.write(json.dumps({"to": to, "at": time.time(), **fields}) + "\n")


class Mail:
    deferred = set()

    async def handle_RCPT(self, server, session, envelope, address, options):
        if address.startswith("gone@"):
            return "550 no such user"
        if address.startswith("grey@") and address not in self.deferred:
            self.deferred.add(address)
            return "450 come back later"
        envelope.rcpt_tos.append(address)
        return "250 OK"

    async def handle_DATA(self, server, session, envelope):
        message = email.message_from_bytes(envelope.content, policy=email.policy.default)
        fields = {"subject": message["subject"], "body": message.get_content()}
        record(envelope.rcpt_tos[0], hello=session.host_name, **fields)
        return "250 queued"


class Hook(http.server.BaseHTTPRequestHandler):
    blocked = None

    def do_POST(self):
        body = json.loads(self.rfile.read(int(self.headers["content-length"])))
        # The first node that tries this path can never deliver to it.
        if self.path == "/picky":
            Hook.blocked = Hook.blocked or self.client_address[0]
            if self.client_address[0] == Hook.blocked:
                return self.send_error(403)
        record(self.path, body=body)
        self.send_response(200)
        self.end_headers()


def log_in(server, session, envelope, mechanism, data):
    return AuthResult(success=tuple(data) == (b"ann", b"hunter2"), handled=False)


tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
tls.load_cert_chain(f"{folder}/ca.pem", f"{folder}/server.key")
common = {"hostname": "0.0.0.0", "server_hostname": "mail", "ready_timeout": 30}
Controller(Mail(), port=25, **common).start()
Controller(Mail(), port=465, ssl_context=tls, **common).start()
common.update(tls_context=tls, authenticator=log_in, auth_required=True)
Controller(Mail(), port=587, **common).start()
SMTP.AuthLoginUsernameChallenge = "Login:"
Controller(Mail(), port=588, auth_exclude_mechanism=["PLAIN"], **common).start()
secure = http.server.HTTPServer(("0.0.0.0", 8443), Hook)
secure.socket = tls.wrap_socket(secure.socket, server_side=True)
threading.Thread(target=secure.serve_forever).start()
hook = http.server.HTTPServer(("0.0.0.0", 80), Hook)
record("ready")
hook.serve_forever()
