// Two issuers on loopback: `oidc-provider` for users, and a minimal one like those of CI systems.

import { generateKeyPairSync, sign } from "node:crypto";
import { once } from "node:events";
import { createServer } from "node:http";
import { text } from "node:stream/consumers";
import { env } from "./rig.mjs";

const { default: Provider } = await import(`${env.CLIENTS}/oidc/node_modules/oidc-provider/lib/index.js`);

export const PROVIDER = "http://localhost:9400";
export const CLIENT_SECRET = "a secret with + and %";
const LOGIN_FORM = `<!doctype html><link rel="icon" href="data:,"><form method="post"><input name="login" aria-label="Account"></form>`;

/** Standard claims with other types than the standard gives them, as some providers send them. */
export const UNUSUAL = { updated_at: "2026-01-01T00:00:00.000Z", email_verified: "true", address: "Main Street 1" };

const rsaKey = () => generateKeyPairSync("rsa", { modulusLength: 2048 });
const listen = async (port, handler) => {
  const server = createServer(handler).listen(port, "127.0.0.1").unref();
  await once(server, "listening");
  return server;
};

/** `accounts` has the claims by subject. The ID token lacks them, so shoal must ask for userinfo. */
export function startProvider(accounts, origins) {
  const provider = new Provider(PROVIDER, {
    clients: [
      { client_id: "shoal", client_secret: CLIENT_SECRET, redirect_uris: origins.map((origin) => `${origin}/login/oidc`) },
    ],
    jwks: { keys: [rsaKey().privateKey.export({ format: "jwk" })] },
    claims: { openid: ["sub", ...Object.keys(UNUSUAL)], profile: ["preferred_username"], groups: ["groups"] },
    pkce: { required: () => true },
    // Its own forms load fonts from the internet.
    features: { devInteractions: { enabled: false } },
    findAccount: (_, sub) => ({ accountId: sub, claims: () => ({ sub, ...UNUSUAL, ...accounts[sub] }) }),
    ttl: Object.fromEntries(["AccessToken", "Grant", "IdToken", "Interaction", "Session"].map((kind) => [kind, 600])),
  });
  provider.use(async (context, next) => {
    await next();
    if (context.body?.id_token) Object.assign(context.body, { expires_in: "600", scope: ["openid"] });
  });
  const serve = provider.callback();
  return listen(9400, async (request, response) => {
    if (!request.url.startsWith("/interaction/")) return serve(request, response);
    if (request.method === "GET") return response.setHeader("content-type", "text/html").end(LOGIN_FORM);
    const accountId = new URLSearchParams(await text(request)).get("login");
    const grant = new provider.Grant({ accountId, clientId: "shoal" });
    grant.addOIDCScope("openid profile groups");
    await provider.interactionFinished(request, response, { login: { accountId }, consent: { grantId: await grant.save() } });
  });
}

/** Publishes one key, and has no endpoints for a log-in. */
export class JobIssuer {
  url = "http://127.0.0.1:9401";
  isDown = false;
  kid = "first";
  key = rsaKey();

  async start() {
    await listen(9401, (request, response) => {
      const keys = [{ ...this.key.publicKey.export({ format: "jwk" }), kid: this.kid }];
      response.statusCode = this.isDown ? 503 : 200;
      response.end(JSON.stringify(request.url === "/keys" ? { keys } : { issuer: this.url, jwks_uri: `${this.url}/keys` }));
    });
    return this;
  }

  rotate() {
    this.kid = "second";
    this.key = generateKeyPairSync("ec", { namedCurve: "P-256" });
  }

  /** Returns the token of a job. The arguments replace claims, header fields and the signature. */
  token(claims = {}, header = {}, signature = undefined) {
    const now = Math.floor(Date.now() / 1000);
    const alg = this.key.privateKey.asymmetricKeyType === "rsa" ? "RS256" : "ES256";
    const parts = [
      { alg, typ: "JWT", kid: this.kid, ...header },
      { iss: this.url, aud: "shoal", sub: "job-1", iat: now, exp: now + 900, repository: "acme/shop", ...claims },
    ];
    const signed = parts.map((part) => Buffer.from(JSON.stringify(part)).toString("base64url")).join(".");
    const own = () => sign("sha256", Buffer.from(signed), { key: this.key.privateKey, dsaEncoding: "ieee-p1363" });
    return `${signed}.${(signature ?? own)(signed).toString("base64url")}`;
  }
}
