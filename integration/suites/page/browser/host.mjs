// Uses the page on a host without a node, where `shoal ui` answers all requests itself.

import assert from "node:assert/strict";
import { env, MARKUP, shell, Tab, withBrowser } from "./rig.mjs";

await withBrowser(async (browser) => {
  const tab = await Tab.open(browser);
  const { page } = tab;

  await tab.step("empty views name the next command", async () => {
    await tab.sees("shoal run", ".empty");
    await tab.visit("/services", "Services");
    await tab.sees("shoal mesh up", ".empty");
  });

  await tab.step("a container with markup in its names, labels and log", async () => {
    // Markup is not a valid name of a container, but a label can make it the name of a service.
    await assert.rejects(shell('shoal create --name "$MARKUP" "$IMAGE" true'));
    const script = `trap 'exit 7' TERM; echo "$0"; echo '{"<b id=injected>":"<i id=injected>"}'; while :; do sleep 0.2; done`;
    await shell(
      'shoal run -d --name solo --network none -m 64m --label "com.docker.compose.service=$MARKUP" "$IMAGE" sh -c "$1" "$MARKUP"',
      script,
    );
    await tab.visit("/", "Overview");
    await tab.graph("Memory");
    await tab.sees(MARKUP, "table");
    await page.getByRole("link", { name: "solo" }).click();
    await tab.sees(MARKUP, ".log");
    await tab.sees(MARKUP, ".facts .tag");
    await tab.sees(MARKUP, "table");
    await tab.sees("limit 64 MiB", ".legend");
    await tab.graph("Memory");
    await tab.audit();
    await tab.useTerminal();
  });

  await tab.step("a saved panel", async () => {
    await tab.visit("/explore?q=container_memory_working_set_bytes", "Metrics");
    await tab.sees(MARKUP, "table");
    await tab.act("Save as panel", { Title: "Working set" });
    await tab.graph("Working set");
    await tab.visit("/containers", "Containers");
    await tab.sees(/\d [KM]iB/, "table");
    await page.getByRole("link", { name: "solo" }).click();
  });

  await tab.step("an exit and a removal", async () => {
    assert.equal(await tab.act("Stop"), "shoal stop solo");
    await tab.sees("with code 7");
    await tab.visit(`/logs?q=injected`, "Logs");
    await tab.sees("<i id=injected>", ".values");
    await shell("shoal rm solo");
    await tab.visit("/containers?state=removed", "Containers");
    await page.getByRole("link", { name: "solo" }).click();
    await tab.sees("removed", ".badge");
    await tab.sees(MARKUP, ".log");
    await tab.graph("Memory");
  });

  await tab.step("volumes and networks", async () => {
    await shell("shoal volume create notes; shoal network create --subnet 10.99.0.0/24 back");
    await tab.visit("/networks", "Networks");
    await tab.sees("10.99.0.0/24", "table");
    await tab.visit("/volumes", "Volumes");
    assert.equal(await tab.act("Remove"), "shoal volume rm notes");
    await tab.sees("shoal volume create", ".empty");
  });

  await tab.step("the registry and projects", async () => {
    await tab.visit("/registry", "Registry");
    await tab.sees("shoal image serve", ".empty");
    await tab.visit("/projects", "Projects");
    await tab.sees("shoal project create", ".empty");
  });

  await tab.step("images", async () => {
    await tab.visit("/images", "Images");
    assert.equal(await tab.act("Delete"), `shoal rmi ${env.IMAGE}`);
    await tab.sees("shoal pull", ".empty");
  });
});
