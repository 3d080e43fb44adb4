// Logs in by OIDC and by password, and uses the page as a member of the project `test`. The node
// runs `test_web`, and has the service `prod_web` in the project `prod`.

import assert from "node:assert/strict";
import { readFile } from "node:fs/promises";
import { CLIENT_SECRET, PROVIDER, startProvider } from "./issuers.mjs";
import { API, call, PIN, REGISTRY, runJobs } from "./jobs.mjs";
import { env, eventually, MARKUP, shell, Tab, withBrowser } from "./rig.mjs";

const PASSWORD = "several random words";
const accounts = {
  // The provider lets this user have the name of a local administrator.
  dev: { preferred_username: "anna", groups: ["developers"] },
  ops: { preferred_username: "olga", groups: ["ops"] },
  guest: { preferred_username: "guest", groups: [] },
};
await startProvider(accounts, [API, "http://127.0.0.1:4781"]);
await shell(
  `shoal registry enable --plain-http ${REGISTRY}
  printf %s "$1" | shoal oidc set --client-id shoal --client-secret-file - --scope profile,groups --administrator-group ops ${PROVIDER}
  printf %s "$2" | shoal user create --password-stdin anna
  shoal project member add test anna --role administrator
  shoal project member add test group:developers --role developer`,
  CLIENT_SECRET,
  PASSWORD,
);
assert.ok(!(await shell("shoal oidc ls -o json; shoal mesh audit")).includes(CLIENT_SECRET));

await withBrowser(async (browser) => {
  const open = async (path) => {
    const tab = await Tab.open(browser, API + path);
    tab.otherHosts = [new URL(PROVIDER).host, "127.0.0.1:4781"];
    return tab;
  };
  const enter = async ({ page }, account) => {
    await page.getByLabel("Account").fill(account);
    await page.keyboard.press("Enter");
  };
  /** Forgets the refusal that a step has caused on purpose, and the browser's message about it. */
  const forgive = (tab, status) => (tab.faults = tab.faults.filter((fault) => !fault.includes(status)));

  const jobs = runJobs();
  // The failure is reported where the result is needed.
  jobs.catch(() => {});
  const member = await open("/services");
  const toProvider = () => member.page.getByRole("button", { name: "Log in with localhost:9400" }).click();

  await member.step("a user without a role gets no account", async () => {
    await toProvider();
    await enter(member, "guest");
    await member.sees("none of your groups has a role", "[role=alert]");
    forgive(member, "403");
    await member.audit();
    await member.page.context().clearCookies();
  });

  await member.step("a code is useless in another tab", async () => {
    const flow = { origin: API, secret: "s".repeat(32) };
    const { url } = (await call("POST", "/v1/oidc/login", { body: flow })).json;
    const returned = member.page.waitForRequest(/4443\/login\/oidc/);
    await member.page.goto(url);
    await enter(member, "dev");
    const code = new URL((await returned).url()).searchParams.get("code");
    await member.sees("did not begin in this tab", "[role=alert]");
    const body = { flow: { ...flow, secret: "t".repeat(32) }, code };
    assert.equal((await call("POST", "/v1/oidc/session", { body })).status, 401);
  });

  await member.step("a developer logs in through a group", async () => {
    await member.visit("/services", "Log in");
    await toProvider();
    await member.sees("test_web", "table");
    await member.sees("user anna@oidc", "header");
    assert.equal(member.page.url(), `${API}/services`);
  });

  await jobs;

  await member.step("every view works, and shows nothing foreign", async () => {
    const views = [
      ["/", "Overview", "test_web"],
      ["/alerts", "Alerts", /No alert|Began/],
      ["/logs", "Logs", "shoal grep"],
      ["/explore", "Metrics", "container_memory"],
      ["/stacks", "Stacks", "no stacks"],
      ["/nodes", "Nodes", "this node"],
      ["/routes", "Routes", "no routes"],
      ["/networks", "Networks", "Create network"],
      ["/volumes", "Volumes", "no volumes"],
      ["/secrets", "Secrets and configs", "no configs"],
      ["/projects/test", "test", "group:developers"],
      ["/services/test_web", "test_web", "1 / 1 replicas"],
      ["/containers", "Containers", "test_web"],
    ];
    for (const [path, title, text] of views) {
      await member.visit(path, title);
      await member.sees(text);
      assert.doesNotMatch(await member.page.locator("body").innerText(), /prod\b|prod_|Certificates/, path);
      assert.deepEqual(await member.page.locator("[role=alert]").allInnerTexts(), [], path);
    }
    await member.page.locator("tbody th a").first().click();
    await member.page.locator("button:enabled", { hasText: "Terminal" }).waitFor();
    await member.visit("/services/test_job", "test_job");
    await member.act("Remove");
  });

  await member.step("a developer finds a repository and deletes a tag", async () => {
    await member.heading("Services");
    await member.page.keyboard.press("/");
    await member.page.getByRole("combobox", { name: "Search everything" }).fill("test/a");
    await member.sees("Repository", "[aria-selected=true]");
    await member.page.keyboard.press("Enter");
    await member.heading("test/api");
    const row = member.page.getByRole("row").filter({ has: member.page.getByRole("rowheader", { name: /^2 ?sha/ }) });
    await row.waitFor();
    await member.audit();
    assert.ok(await member.page.getByRole("button", { name: "Delete repository" }).isDisabled());
    await shell(`${await member.act("Delete", {}, row)} --help`);
    await row.waitFor({ state: "detached" });
  });

  const administrator = await open("/registry");
  await administrator.step("an administrator logs in by password and deletes a repository", async () => {
    const { page } = administrator;
    await page.getByLabel("User name").fill("anna");
    await page.getByLabel("Password", { exact: true }).fill(PASSWORD);
    await page.keyboard.press("Enter");
    await administrator.sees("test/api", "table");
    await page.getByLabel("Search repositories").fill("old");
    await page.getByRole("link", { name: "test/api" }).waitFor({ state: "detached" });
    await administrator.audit();
    await page.getByRole("link", { name: "test/old" }).click();
    await shell(`${await administrator.act("Delete repository")} --help`);
    await administrator.sees("test/api", "table");
    assert.equal(await page.getByRole("link", { name: "test/old" }).count(), 0);
  });

  await administrator.step("an administrator manages members", async () => {
    const { page } = administrator;
    const row = (text) => page.getByRole("row").filter({ hasText: text });
    await administrator.visit("/projects", "Projects");
    await page.getByRole("link", { name: "test", exact: true }).click();
    await shell(await administrator.act("Add member", { User: `group:${MARKUP}` }));
    await row(MARKUP).waitFor();
    await administrator.audit();
    await shell(`${await administrator.act("Remove", {}, row(MARKUP))} --help`);
    await row(MARKUP).waitFor({ state: "detached" });
    await row("group:developers").getByRole("button", { name: "Change role" }).click();
    await page.locator("dialog select").selectOption("viewer");
    await page.locator("dialog").getByRole("button", { name: "Change role" }).click();
    await row("group:developers").getByText("viewer").first().waitFor();
  });

  await member.step("the developer has become a viewer", async () => {
    await member.visit("/services/test_web", "test_web");
    await member.page.locator("[data-action]:disabled").first().waitFor();
    assert.equal(await member.page.locator("[data-action]:enabled").count(), 0);
    await member.page.getByRole("button", { name: "Log out" }).click();
    await member.heading("Log in");
    forgive(member, "401");
  });

  await member.step("the command line logs in through the provider", async () => {
    const inHome = (command) => shell(`export XDG_CONFIG_HOME="$SCRATCH/olga" BROWSER=true; ${command}`);
    const messages = `${env.SCRATCH}/login.txt`;
    const login = inHome(`shoal context create mesh --host ${API} --tls-pin ${PIN} --oidc 2> ${messages}`);
    const address = await eventually("the address is printed", async () => /^http\S+\n/m.exec(await readFile(messages, "utf8")));
    await member.page.context().clearCookies();
    // The command has ended when the browser asks it for an icon.
    member.reconnecting = true;
    await member.page.goto(address[0].trim());
    await enter(member, "ops");
    await member.sees("Return to the terminal", "body");
    await login;
    assert.match(await inHome("shoal --context mesh whoami"), /user olga@oidc\s+Mesh role: administrator/);
    await shell(`printf wrong | shoal oidc set --client-id shoal --client-secret-file - ${PROVIDER}`);
    assert.match(await inHome("shoal --context mesh whoami"), /Mesh role: -/);
    const body = { flow: { origin: API, secret: "s".repeat(32) }, code: "any" };
    assert.match((await call("POST", "/v1/oidc/session", { body })).json.detail, /invalid_client/);
    await shell("shoal oidc unset");
    await assert.rejects(inHome("shoal --context mesh whoami"), /revoked/);
  });
});
