// Shows the overview with the answers of a mesh that has many problems.

import assert from "node:assert/strict";

const condition = (kind, type, name, affects) => ({
  ...{ kind, subject: { type, name }, affects, severity: "critical", since_ms: Date.now() },
  ...{ cause: "`probe` fails for a reason that is long. ".repeat(6), remedy: "run `shoal node ls`" },
});
const alert = (alertname, labels) => ({
  ...{ fingerprint: alertname, state: "firing", active_ms: Date.now(), silenced_by: [], inhibited_by: [] },
  ...{ labels: { alertname, severity: "critical", ...labels }, annotations: { next: "other advice" } },
});

export async function showOutage(tab, [view]) {
  const { page } = tab;
  view.service.spec.template.image = "registry.example.com/department/production/storefront:2026.10.1";
  view.service.spec.rollout = { strategy: "canary" };
  view.service.history = { trial: { stage: "open" } };
  view.rollout = { state: "awaiting_promotion" };
  const routes = [..."abcdef"].map((name) => condition("route-errors", "route", name));
  const answers = {
    services: [view],
    conditions: [condition("node-down", "node", "n3", ["db"]), ...routes],
    alerts: [
      alert("NodeDown", { node: "n3" }),
      alert("ServiceDegraded", { service: "db" }),
      alert("RouteErrorRate", { route: "a" }),
      alert("FewOrders", { service: "db" }),
    ],
  };
  await tab.visit("/nodes", "Nodes");
  for (const [name, json] of Object.entries(answers)) await page.route(`**/v1/${name}`, (route) => route.fulfill({ json }));
  await tab.visit("/", "Overview");
  const problems = page.locator(".notices .problems");
  await tab.sees("Show 5 more", ".notices .problems");
  await tab.sees("canary", "td .badge");
  assert.ok((await problems.boundingBox()).height < 200, "the problems fill the screen");
  const table = page.getByRole("group", { name: "Services" });
  assert.ok(await table.evaluate((box) => box.scrollWidth <= box.clientWidth), "the image is cut off");
  await problems.getByRole("button", { name: "Show 5 more" }).click();
  await page.locator("summary", { hasText: "FewOrders" }).click();
  await tab.sees("other advice", ".alert");
  assert.doesNotMatch(await problems.textContent(), /`/);
  await tab.audit();
  await page.unrouteAll({ behavior: "wait" });
  await page.reload();
  await tab.heading("Overview");
}
