// Uses every view of the page on a mesh of three nodes that runs the services `web` and `api`.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { showOutage } from "./outage.mjs";
import { RESOURCE_VIEWS, useResources } from "./resources.mjs";
import { env, eventually, MARKUP, shell, Tab, withBrowser } from "./rig.mjs";
import { checkTypes } from "./types.mjs";

/** The most that the first view may load, compressed. The risks, which come last, take a quarter. */
const FIRST_VIEW_BYTES_MAX = 80_000;

const get = async (path) =>
  JSON.parse(await shell('curl -sS --unix-socket "$SHOAL_ROOT/run/node.sock" "http://localhost$1"', path));
const spec = async (name) => (await get(`/v1/services/${name}`)).service.spec;

await checkTypes(await get("/v1/openapi.json"));
// A problem would add its modules to the first view.
await eventually("the mesh is healthy", async () => (await get("/v1/conditions")).every(({ severity }) => severity === "info"));

await withBrowser(async (browser) => {
  const tab = await Tab.open(browser);
  const { page } = tab;
  const row = (name) => page.getByRole("row").filter({ has: page.getByRole("link", { name, exact: true }) });
  /** Checks that shoal accepts the options of a command that a dialog showed. */
  const accepted = async (command, expected) => {
    assert.equal(command, expected);
    await shell(`${command} --help`);
  };

  await tab.step("overview", async () => {
    await tab.sees("3 of 3", ".tiles");
    for (const title of ["CPU", "Memory", "Disk"]) await tab.graph(title);
    await tab.sees(/n[23]/, ".events");
    await tab.sees("As seen by n1", "header");
    assert.ok(!page.url().includes("#"), "the key stays in the address");
    const sizes = await page.evaluate(() =>
      performance
        .getEntries()
        .filter(({ name, encodedBodySize }) => encodedBodySize && !name.includes("/v1/"))
        .map((entry) => entry.encodedBodySize),
    );
    const total = sizes.reduce((sum, size) => sum + size);
    console.log(`the first view loads ${total} bytes in ${sizes.length} files`);
    // A debug build that reads the files from a folder does not compress them.
    assert.ok(total <= FIRST_VIEW_BYTES_MAX || env.SHOAL_PAGE_DIR, `the first view loads ${total} bytes`);
    await tab.audit();
  });

  await tab.step("keyboard and search", async () => {
    await page.keyboard.type("gs");
    await tab.sees("Services", "h1:focus");
    await row("web").waitFor();
    await page.keyboard.type("jjk");
    await page.keyboard.press("Enter");
    await tab.heading("api");
    await page.keyboard.press("?");
    await tab.sees("Go to Logs", "dialog");
    await page.keyboard.press("Escape");
    await page.locator("dialog").waitFor({ state: "detached" });
    await page.keyboard.press("/");
    await page.getByRole("combobox", { name: "Search everything" }).fill("web");
    await tab.sees("Service", "[aria-selected=true]");
    await tab.audit();
    await page.keyboard.press("Enter");
    await tab.heading("web");
  });

  await tab.step("deploy", async () => {
    await tab.visit("/services", "Services");
    await row("web").waitFor();
    await tab.audit();
    const script = 'trap exit TERM; echo "$NOTE"; probe serve 80 & wait';
    const fields = {
      Name: "shop",
      Image: env.IMAGE,
      "Published ports": "8090:80",
      Environment: `NOTE=${MARKUP}`,
      Command: `sh\n-c\n${script}`,
    };
    const command = await tab.act("Deploy", fields);
    await tab.heading("shop");
    await tab.sees("1 / 1 replicas");
    await tab.sees(MARKUP, ".log");
    // The command that the dialog showed must create the same service.
    await shell(
      command
        .replace("--name shop", "--detach --name twin")
        .replace("--replicas 1", "--replicas 0")
        .replace("8090", "8091"),
    );
    const [shop, twin] = [await spec("shop"), await spec("twin")];
    assert.deepEqual({ ...twin, name: "shop", mode: shop.mode, ports: [{ ...twin.ports[0], published: 8090 }] }, shop);
  });

  await tab.step("service", async () => {
    await accepted(await tab.act("Scale", { Replicas: "0" }), "shoal service scale shop=0");
    await tab.sees("0 / 0 replicas");
    await tab.sees("Revision 2:", ".log");
    await accepted(
      await tab.act("Update", { Environment: "A=b c" }),
      "shoal service update --env-rm NOTE --env-add 'A=b c' shop",
    );
    assert.deepEqual((await spec("shop")).template.env, ["A=b c"]);
    await tab.sees("A=b c", "table");
    await tab.graph("Memory");
    await tab.audit();
    await accepted(await tab.act("Roll back"), "shoal service rollback --to 1 shop");
    assert.deepEqual((await spec("shop")).template.env, [`NOTE=${MARKUP}`]);
    await tab.sees("Revision 4:", ".log");
    await tab.graph("Replicas");
    await accepted(await tab.act("Restore"), "shoal service rollback --to 3 shop");
    await tab.visit("/services/twin", "twin");
    await accepted(await tab.act("Restart"), "shoal service restart twin");
    assert.equal((await spec("twin")).template.force, 1);
    await accepted(await tab.act("Remove"), "shoal service rm twin");
    await tab.heading("Services");
    await shell('shoal service create --detach --name huge --reserve-memory 900g "$IMAGE" true');
    await tab.visit("/services/huge", "huge");
    await tab.sees("memory", ".notice.bad");
    await tab.visit("/", "Overview");
    await tab.sees("short of memory", ".notice.bad");
    await tab.audit();
  });

  await tab.step("terminal on another node", async () => {
    await tab.visit("/containers?node=n2&state=running&q=web", "Containers");
    await page.locator("tbody th a").first().waitFor();
    await tab.audit();
    await page.locator("tbody th a").first().click();
    await tab.sees("probe serve", "table");
    await tab.useTerminal();
  });

  await tab.step("logs", async () => {
    await tab.visit("/logs?service=api", "Logs");
    await page.locator(".values").getByRole("link", { name: "GET" }).click();
    assert.equal(new URL(page.url()).searchParams.get("q"), "method:GET");
    await tab.sees("method:GET", ".command");
    assert.match(await shell(await page.locator(".command code").textContent()), /"method":"GET"/);
    await page.locator(".log summary").first().press("Enter");
    await tab.sees("stream:stdout", ".log");
    await tab.sees("level", ".context li:not([aria-current])");
    await tab.audit();
    const [download] = await Promise.all([
      page.waitForEvent("download"),
      page.getByRole("button", { name: "Download" }).click(),
    ]);
    assert.match(readFileSync(await download.path(), "utf8"), /^\S+ n\d api\.\d \{"level"/);
    await page.getByRole("button", { name: "Follow" }).click();
    await tab.sees("New lines appear");
    const first = await page.locator(".log time").first().textContent();
    await page.locator(".log li:first-child").filter({ hasNotText: first }).waitFor();
  });

  await tab.step("metrics", async () => {
    await tab.visit("/explore", "Metrics");
    await page.getByRole("link", { name: "container_cpu_usage_seconds_total" }).click();
    await tab.graph("Result");
    assert.doesNotMatch(await page.locator(".legend").textContent(), /[0-9a-f]{64}/);
    const field = page.getByLabel("PromQL expression");
    await field.fill("");
    for (const [typed, option] of [
      ["sum by (nod", "node"],
      [") (node_load", "node_load1"],
    ]) {
      await field.pressSequentially(typed);
      await tab.sees(new RegExp(`${option}$`), "[role=option]:first-child");
      await field.press("Tab");
    }
    await field.pressSequentially(")\n");
    assert.equal(await field.inputValue(), "sum by (node) (node_load1)");
    await tab.sees("3 series");
    await page.reload();
    await tab.sees("3 series");
    await tab.audit();
    await shell(await page.locator(".command code").textContent());
    const query = `label_replace(node_load1, "note", ${JSON.stringify(`${MARKUP}$1`)}, "node", "(.*)")`;
    await field.fill(query);
    await field.press("Enter");
    await tab.sees(MARKUP, ".legend");
    await page.getByRole("link", { name: "Table" }).click();
    await tab.sees(MARKUP, "table[aria-label=Values]");
    await tab.act("Save as panel", { Title: MARKUP });
    await tab.sees(MARKUP, "figcaption");
    assert.deepEqual(await get("/v1/panels"), [{ title: MARKUP, query, unit: "number" }]);
    await tab.act("Remove");
    await tab.sees("Save a graph as a panel");
  });

  await tab.step("alerts", async () => {
    const q = `label_replace(vector(1), "note", ${JSON.stringify(MARKUP)}, "", "")`;
    await tab.visit(`/explore?${new URLSearchParams({ q })}`, "Metrics");
    const command = await tab.act("Save as alert", { Name: "Marked", "Fires after": "", Message: MARKUP });
    await shell(`${command} --help`);
    await tab.visit("/", "Overview");
    await tab.sees(`note=${MARKUP}`, "[aria-live] .problems");
    await tab.visit("/alerts?q=Marked", "Alerts");
    await tab.sees(MARKUP, ".alert > p:first-of-type");
    await tab.audit();
    await shell(`${await tab.act("Silence", { Reason: MARKUP })} --help`);
    await tab.sees("silenced", ".alert");
    await page.getByRole("link", { name: "Silences" }).click();
    await tab.sees(MARKUP, "table small");
    await shell(`${await tab.act("Expire")} --help`);
    await tab.sees("expired", "table");
    await shell("shoal alert receiver create hook http://127.0.0.1:1/");
    await page.getByRole("link", { name: "Receivers" }).click();
    await page.getByRole("button", { name: "Test" }).click();
    await page.locator("dialog").getByRole("button", { name: "Test" }).click();
    await tab.sees("not delivered", "dialog");
    await page.keyboard.press("Escape");
    await tab.sees("failed", "table[aria-label=Messages]");
    await shell("shoal alert receiver rm hook");
    await tab.visit("/alerts?tab=rules&q=Marked", "Alerts");
    await tab.sees("1 firing", "table");
    await tab.audit();
    await accepted(await tab.act("Remove"), "shoal alert rules rm Marked");
  });

  await tab.step("an outage", async () => showOutage(tab, await get("/v1/services")));

  await tab.step("images and mirrors", async () => {
    await tab.visit("/images", "Images");
    await tab.sees(/n3: \d+ running/, "table");
    const mirror = { Name: "base", Source: "127.0.0.1:1/a", Destination: "127.0.0.1:1/b" };
    await accepted(await tab.act("Add mirror", mirror), "shoal image mirror create base 127.0.0.1:1/a 127.0.0.1:1/b");
    await tab.sees("127.0.0.1:1/b", "table");
    await tab.audit();
    await accepted(await tab.act("Remove"), "shoal image mirror rm base");
    await tab.sees("A mirror keeps a copy", ".empty");
    const whole = { Name: "all", Source: "127.0.0.1:1/a/*", Destination: "127.0.0.1:1/b/*", Bandwidth: "2" };
    await shell(`${await tab.act("Add mirror", whole)} --help`);
    assert.equal((await get("/v1/mirrors"))[0].policy.bandwidth, 2 << 20);
    await tab.act("Remove");
  });

  await tab.step("nodes and the map", async () => {
    await tab.visit("/nodes", "Nodes");
    await shell(`${await tab.act("Labels", { Labels: `note=${MARKUP}` }, row("n2"))} --dry-run`);
    await tab.sees(MARKUP, "table");
    await tab.sees("% of", "table");
    await tab.audit();
    await page.getByRole("link", { name: "Map" }).click();
    const third = page.locator(".map section").filter({ has: page.getByRole("heading", { name: "n3" }) });
    await third.locator(".task").first().waitFor();
    await tab.audit();
    const before = new Date().toISOString();
    await accepted(await tab.act("Drain", {}, third), "shoal node drain n3");
    await third.getByText("0 replicas", { exact: true }).waitFor();
    await tab.sees("drained", ".map");
    await page.getByRole("slider").press("Home");
    await page.waitForURL(/at=/);
    await page.getByText("drained").waitFor({ state: "detached" });
    await tab.visit(`/nodes?view=map&at=${before}`, "Nodes");
    await third.locator(".task").first().waitFor();
    await page.getByRole("button", { name: "Live" }).click();
    await accepted(await tab.act("Rebalance"), "shoal mesh rebalance");
    await shell("shoal mesh rebalance --stop");
    await accepted(await tab.act("Activate", {}, third), "shoal node activate n3");
  });

  await useResources(tab);

  const reader = await Tab.open(browser, env.TLS_ADDRESS);
  await reader.step("a reader over TLS", async () => {
    await reader.page.getByLabel("API token").fill(env.READER_TOKEN);
    await reader.audit();
    await reader.page.keyboard.press("Enter");
    await reader.heading("Overview");
    const container = (await shell("shoal ps -q")).split("\n")[0];
    const views = { "/services/web": "web", "/nodes": "Nodes", "/images": "Images", [`/c/${container}`]: /\./ };
    for (const [path, title] of Object.entries(views)) {
      await reader.visit(path, title);
      await reader.page.locator("[data-action]").first().waitFor();
      assert.equal(await reader.page.locator("[data-action]:enabled").count(), 0);
    }
  });
  await reader.step("a reader sees resources without buttons", async () => {
    for (const [path, title, text] of RESOURCE_VIEWS) {
      await reader.visit(path, title);
      await reader.sees(text, "table");
      assert.equal(await reader.page.locator("main [data-action], main a[href^='/deploy']").count(), 0);
    }
  });
  await reader.page.context().close();

  await tab.step("remove a stack", async () => {
    await tab.visit("/stacks/store", "store");
    await accepted(await tab.act("Remove"), "shoal stack rm store");
    await tab.sees("The mesh has no stacks", ".empty");
  });

  await tab.step("the serving node dies", async () => {
    await tab.visit("/", "Overview");
    await tab.sees("3 of 3", ".tiles");
    tab.reconnecting = true;
    process.kill(Number(env.NODE_PID), "SIGKILL");
    await tab.sees(/node does not answer.*open the page on any other node/, ".notices");
    // Requests about the mesh fail until the page has noticed the loss.
    tab.faults = tab.faults.filter((fault) => !/^\d{3}: |status of \d{3}/.test(fault));
  });

  const other = await Tab.open(browser, env.SECOND_TLS_ADDRESS);
  await other.step("another node serves the page", async () => {
    await other.page.getByLabel("API token").fill(env.READER_TOKEN);
    await other.page.keyboard.press("Enter");
    await other.sees("As seen by n2", "header");
    await other.sees("2 of 3", ".tiles a:first-child");
    await other.visit("/logs?service=api", "Logs");
    await other.sees(/n1/, ".notices");
    await other.sees("level", ".log");
  });
});
