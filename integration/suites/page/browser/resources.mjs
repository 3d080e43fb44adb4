// Deploys a stack from the page, and uses the views of everything that the stack creates.

import assert from "node:assert/strict";
import { env, MARKUP, shell } from "./rig.mjs";

const PASSWORD = "correct-horse";
const COMPOSE = `services:
  app:
    image: ${env.IMAGE}
    command: probe serve 8000
    environment: [VERSION]
    stop_grace_period: 0s
    deploy: {update_config: {monitor: 100ms}}
    volumes: [data:/data]
    secrets: [password]
    x-mesh: {routes: [{host: store.localhost, port: 8000}], backup: "@yearly"}
volumes: {data: {}}
secrets: {password: {file: ./private/password.txt}}
`;

/** The path and the title of each view, and a text that it shows while the stack runs. */
export const RESOURCE_VIEWS = [
  ["/stacks", "Stacks", "store"],
  ["/stacks/store", "store", "succeeded"],
  ["/routes", "Routes", "store_app:8000"],
  ["/certificates", "Certificates", "store.localhost"],
  ["/networks", "Networks", "store_default"],
  ["/volumes", "Volumes", /store_data.*(pending|ago)\s*to mesh/s],
  ["/secrets", "Secrets and configs", "store_password"],
];

/** Leaves the stack `store` running. */
export async function useResources(tab) {
  const { page } = tab;
  const click = (name) => page.getByRole("button", { name, exact: true }).click();
  const upload = (name, text) =>
    page.getByLabel("Upload files").setInputFiles({ name, mimeType: "text/plain", buffer: Buffer.from(text) });
  const fillIn = async (version) => {
    await tab.visit("/deploy?stack=store", "Deploy a stack");
    await page.getByLabel("Compose file").fill(COMPOSE);
    await page.getByLabel("Variables").fill(`VERSION=${version}`);
    await upload("password.txt", PASSWORD);
    await page.getByLabel("Path of file 1").fill("private/password.txt");
  };

  await tab.step("a compose file cannot read the node's files", async () => {
    await tab.visit("/deploy", "Deploy a stack");
    for (const [text, expected] of [
      [`name: a\nservices: {a: {image: a, env_file: /etc/passwd}}\n${JSON.stringify(MARKUP)}: 1`, "id=injected"],
      ["name: a\nservices: {a: {image: a, secrets: [s]}}\nsecrets: {s: {file: /etc/passwd}}", "for secret a_s"],
    ]) {
      await page.getByLabel("Compose file").fill(text);
      await click("Plan");
      await tab.sees(expected, ".notice.bad");
      await tab.sees(/etc\/passwd.*not among the uploaded files/, ".notice.bad");
    }
    tab.faults = tab.faults.filter((fault) => !/^422: |status of 422/.test(fault));
    await tab.visit("/stacks", "Stacks");
  });

  await tab.step("plan, deploy and roll back a stack", async () => {
    for (const [version, step] of [
      [1, /create\s+store_app/],
      [2, /update\s+store_app/],
    ]) {
      await fillIn(version);
      await click("Plan");
      await tab.sees(step, ".steps li");
      await tab.sees("shoal stack deploy store", ".command");
      if (version === 1) await tab.audit();
      await click("Deploy");
      await tab.sees(new RegExp(`^\\s*${version}\\s*succeeded`), "[aria-label=Releases] tr");
    }
    assert.equal(await shell("shoal service run store_app cat /run/secrets/password"), PASSWORD);
    await page.getByRole("button", { name: "Changes" }).first().click();
    await tab.sees(/update\s+store_app\s*env.VERSION: changed/, "dialog .steps li");
    await tab.audit();
    await click("Close");
    assert.match(await shell("shoal stack history --changes 1 store"), /create +store_app/);
    assert.equal(await tab.act("Roll back"), "shoal stack rollback --to 1 store");
    await tab.sees(/succeeded\s*rollback to 1/, "[aria-label=Releases] tr");
    assert.match(await shell("shoal service inspect store_app"), /VERSION=1/);
  });

  await tab.step("the views of a stack's resources", async () => {
    for (const [path, title, text] of RESOURCE_VIEWS) {
      await tab.visit(path, title);
      await tab.sees(text, "table");
      await tab.audit();
    }
    assert.equal(await tab.act("Create secret", { Name: "token", Value: MARKUP }), "shoal secret create token FILE");
    const token = page.getByRole("row").filter({ hasText: "token" });
    assert.equal(await tab.act("Rotate", { Value: PASSWORD }, token), "shoal secret update token FILE");
    await token.getByRole("cell", { name: /^2/ }).first().waitFor();
    assert.ok(!(await page.content()).includes(PASSWORD));
    assert.equal(await tab.act("Remove", {}, token), "shoal secret rm token");
  });

  await tab.step("a snapshot is made and restored", async () => {
    await shell("shoal service exec store_app sh -c 'echo kept > /data/row'");
    await tab.visit("/volumes?q=store_data", "Volumes");
    await page.getByRole("link", { name: "Snapshots" }).click();
    const [, place] = (await tab.act("Back up now")).match(/^shoal backup create (n\d:store_data)$/);
    await click("Refresh");
    await tab.sees("ago", "table[aria-label=Snapshots]");
    await tab.audit();
    await shell(`${await tab.act("Restore")} --help`);
    const copy = `${place}-restored`;
    await tab.sees(copy, ".toast");
    assert.match(await shell('shoal volume export "$1" | tar -xO', copy), /kept/);
    await shell('shoal volume rm "$1" && shoal backup key >/dev/null', copy);
  });

  await tab.step("risks are mended and accepted with buttons", async () => {
    await shell('shoal service create --name lone --stop-grace-period 0s "$IMAGE" sleep 1000');
    await tab.visit("/", "Overview");
    await page.locator(".risks").getByRole("button", { name: /^Show \d+ more/ }).click();
    await tab.sees("Stack store", ".risks .owner");
    const open = async (text) => {
      const risk = page.locator(".risks .notice").filter({ hasText: text });
      await risk.locator("summary").click();
      return risk;
    };
    const receiver = { Name: "ops", "Mail server": "http://127.0.0.1:1/" };
    await tab.act("Add a receiver", receiver, await open("no receiver"));
    await shell("shoal alert receiver rm ops");
    const lone = await open(/single replica\s*lone/);
    await tab.audit();
    assert.equal(await tab.act("Run two replicas", {}, lone), "shoal service update --replicas 2 lone");
    assert.match(await shell("shoal service ls --filter name=lone"), /\/2/);
    await tab.act("Accept", { Reason: MARKUP }, await open(/host outage\s*store_app/));
    await tab.sees("1 accepted risk", ".risks summary");
    await page.getByText("What the loss of a host").click();
    await tab.sees("store_app down", "table[aria-label='Cost of a failure']");
    await tab.audit();
    await shell("shoal service rm lone");
  });

  await tab.step("a route with its requests", async () => {
    await shell(`shoal route create --name odd --tls off --rule "$1" --service store_app:8000`, `Path(\`/\`) || Header(\`A\`, \`${MARKUP}\`)`);
    await shell("until curl -fsS --noproxy '*' http://127.0.0.1/; do sleep 0.2; done");
    await page.keyboard.press("/");
    await page.getByRole("combobox", { name: "Search everything" }).fill("odd");
    await tab.sees("Route", "[aria-selected=true]");
    await page.keyboard.press("Enter");
    await tab.sees(MARKUP, ".heading");
    await tab.sees("store_app.1", "table");
    await tab.graph("Requests");
    await tab.audit();
    await page.getByRole("link", { name: "Access log" }).click();
    await tab.sees("store_app.1", ".log");
    await page.goBack();
    assert.equal(await tab.act("Remove"), "shoal route rm odd");
    await tab.heading("Routes");
  });
}
