// A CI job exchanges its ID token for a session, and pushes. `teams.mjs` runs these steps.

import assert from "node:assert/strict";
import { createHmac } from "node:crypto";
import { JobIssuer, UNUSUAL } from "./issuers.mjs";
import { env, eventually, shell } from "./rig.mjs";

export const API = "https://127.0.0.1:4443";
export const REGISTRY = "127.0.0.1";
export const PIN = /sha256\/\/[\w+/=]+/.exec(await shell("shoal mesh status"))[0];

/** Sends a request without a browser, and returns the status and the JSON of the answer. */
export async function call(method, path, { token, body } = {}) {
  const options = [...(token ? ["-H", `Authorization: Bearer ${token}`] : []), ...(body ? ["--json", JSON.stringify(body)] : [])];
  const output = await shell('curl -sSk --noproxy "*" -w "%{http_code}" "$@"', "-X", method, ...options, API + path);
  return { status: Number(output.slice(-3)), json: JSON.parse(output.slice(0, -3)) };
}

/** Runs a command as a job does, with `$1` as its ID token and nothing else to prove itself. */
const inJob = (command, token) =>
  shell(
    `unset SHOAL_ROOT; export HOME="$SCRATCH/job" DOCKER_CONFIG="$SCRATCH/job" NO_PROXY="*" PATH="$CLIENTS/bin:$PATH"
    export SHOAL_HOST=${API} SHOAL_TLS_PIN=${PIN}; ${command}`,
    token,
  );

const conditions = () => shell('curl -sS --unix-socket "$SHOAL_ROOT/run/node.sock" http://localhost/v1/conditions');

/** Leaves the tags `1` and `2` in `test/api`, and `1` in `test/old`. */
export async function runJobs() {
  const issuer = await new JobIssuer().start();
  const trust = (options) => shell(`shoal oidc trust create test/deploy --issuer ${issuer.url} --audience shoal ${options}`);
  const exchange = (token, project = "test") => call("POST", "/v1/oidc/exchange", { body: { project, token } });
  await assert.rejects(trust("--claim repository=acme/shop"), /not an allowed issuer/);
  await assert.rejects(shell("shoal oidc issuer create http://192.0.2.1"), /must be an https/);
  await shell(`shoal oidc issuer create ${issuer.url}`);
  await assert.rejects(trust("--claim 'sub=*'"), /every job/);
  await trust("--claim 'repository=acme/*' --ttl 10m");

  issuer.isDown = true;
  assert.equal((await exchange(issuer.token())).status, 502);
  await eventually("the issuer's failure is a condition", async () => /oidc-failing.*503/.test(await conditions()));
  issuer.isDown = false;
  await eventually("the issuer is asked again", async () => (await exchange(issuer.token())).status === 201);

  const now = Math.floor(Date.now() / 1000);
  const publicKey = issuer.key.publicKey.export({ type: "spki", format: "pem" });
  const refused = {
    forged: new JobIssuer().token(),
    unsigned: issuer.token({}, { alg: "none" }, () => Buffer.alloc(0)),
    symmetric: issuer.token({}, { alg: "HS256" }, (text) => createHmac("sha256", publicKey).update(text).digest()),
    expired: issuer.token({ exp: now - 1 }),
    endless: issuer.token({ exp: undefined }),
    nameless: issuer.token({ sub: undefined }),
    access: issuer.token({}, { typ: "at+jwt" }),
    extended: issuer.token({}, { crit: ["other"] }),
    early: issuer.token({ nbf: now + 3600 }),
    audience: issuer.token({ aud: "vault" }),
    issuer: issuer.token({ iss: "http://127.0.0.1:9402" }),
    repository: issuer.token({ repository: "evil/shop" }),
    malformed: "a.b.c",
  };
  const foreign = await exchange(issuer.token(), "prod");
  assert.equal(foreign.status, 401);
  for (const [name, token] of Object.entries(refused)) {
    const { status, json } = await exchange(token);
    assert.deepEqual([status, json.detail], [401, foreign.json.detail], name);
  }

  const token = await inJob('echo "$1" | shoal oidc exchange test', issuer.token({ ...UNUSUAL, amr: "pwd" }));
  const { json: session } = await call("GET", "/v1/session", { token });
  assert.deepEqual([session.user, session.rights], ["job test/deploy (job-1)", { mesh: null, projects: { test: "developer" } }]);
  assert.ok(session.expires_ms <= Date.now() + 600_000);
  await inJob(`SHOAL_TOKEN=$1 shoal service create --detach --name test_job --replicas 0 ${env.IMAGE} true`, token);
  assert.equal((await call("DELETE", "/v1/services/prod_web", { token })).status, 403);
  assert.equal((await call("POST", "/v1/account/tokens", { token, body: { name: "forever" } })).status, 403);

  const login = `echo "$1" | docker login --username test --password-stdin ${REGISTRY}`;
  const push = (name) => `crane append --new_layer "$SCRATCH/layer.tar" --new_tag ${REGISTRY}/${name}`;
  await shell('tar -cf "$SCRATCH/layer.tar" -C /etc passwd');
  await eventually("docker logs in", () => inJob(login, issuer.token()));
  await assert.rejects(inJob(login, refused.forged), { stderr: /401 |unauthorized/i });
  await inJob(["test/api:1", "test/api:2", "test/old:1"].map(push).join(";"), "");
  await assert.rejects(inJob(push("prod/api:1"), ""), { stderr: /403 Forbidden/ });

  const old = issuer.token();
  issuer.rotate();
  await eventually("the new key works", async () => (await exchange(issuer.token())).status === 201);
  assert.equal((await exchange(old)).status, 401);
  await eventually("the condition ends", async () => !/oidc-failing/.test(await conditions()));
  assert.match(await shell("shoal project audit test"), /job test\/deploy \(job-1\).*test_job/);
  await shell("shoal oidc trust rm test/deploy");
  assert.equal((await call("GET", "/v1/session", { token })).status, 401);
}
