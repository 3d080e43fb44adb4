// Starts Chromium and records everything that the page must never do. `browser.rs` sets the
// environment variables.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { readFileSync } from "node:fs";
import { createRequire } from "node:module";
import { setTimeout } from "node:timers/promises";
import { promisify } from "node:util";

export const { env } = process;
const { chromium } = createRequire(import.meta.url)(`${env.PACKAGES}/playwright-core`);
const AXE = readFileSync(`${env.PACKAGES}/axe-core/axe.min.js`, "utf8");

/** Time limit of one wait on a busy machine, in ms. */
const PATIENCE = 90_000;
/** Time limit of one step, in ms. Some calls of Playwright, such as `evaluate`, have none. */
const STEP_PATIENCE = 3 * PATIENCE;
const DESKTOP = { width: 1360, height: 850 };

/** Markup that runs a script if the page ever treats it as HTML. */
export const MARKUP = `"'><img id=injected src=x onerror=console.log(1)><script>console.log(2)</script>`;

/** Runs a shell command on the host of `shoal ui`, and returns its output. */
export async function shell(command, ...args) {
  const variables = { PATH: `${env.BINARIES}:${env.PATH}`, SHOAL_ROOT: env.SERVER_ROOT, IMAGE: env.IMAGE, MARKUP };
  const words = [`--net=${env.SERVER_NETNS}`, "sh", "-ec", command, "sh", ...args];
  const { stdout } = await promisify(execFile)("nsenter", words, { env: { ...env, ...variables }, timeout: PATIENCE });
  return stdout.trim();
}

/** Repeats `check` until it returns a true value, and returns that. An error counts as false. */
export async function eventually(what, check) {
  for (const deadline = Date.now() + PATIENCE; ; await setTimeout(200)) {
    const { value, cause } = await check().then((value) => ({ value }), (cause) => ({ cause }));
    if (value) return value;
    if (Date.now() > deadline) throw new Error(`timed out waiting until ${what}`, { cause });
  }
}

/** Runs `scenario` with a browser, and closes the browser afterwards. */
export async function withBrowser(scenario) {
  const browser = await chromium.launch({
    executablePath: "/usr/bin/chromium",
    args: ["--no-proxy-server", "--disable-gpu"],
  });
  try {
    await scenario(browser);
  } finally {
    await browser.close();
  }
}

/** A tab with its own cookies. */
export class Tab {
  /** Console messages, errors, failed requests and requests to other origins. */
  faults = [];
  /** While this is true, the browser's own messages about lost connections are expected. */
  reconnecting = false;
  /** Further hosts to which the tab may go, such as an OIDC provider. */
  otherHosts = [];

  /** Opens `address`. The default is a new address of `shoal ui`. */
  static async open(browser, address) {
    address ??= await shell("shoal ui --new-key");
    const tab = new Tab();
    const context = await browser.newContext({ viewport: DESKTOP, locale: "en-GB", ignoreHTTPSErrors: true });
    context.setDefaultTimeout(PATIENCE);
    const page = (tab.page = await context.newPage());
    const { host } = new URL(address);
    const checkOrigin = (url) =>
      [host, ...tab.otherHosts].includes(new URL(url.replace(/^blob:/, "")).host) || tab.faults.push(`foreign request: ${url}`);
    page.on("request", (request) => checkOrigin(request.url()));
    page.on("websocket", (socket) => checkOrigin(socket.url()));
    page.on(
      "response",
      (response) => response.status() >= 400 && tab.faults.push(`${response.status()}: ${response.url()}`),
    );
    page.on("pageerror", (error) => tab.faults.push(`error: ${error.stack}`));
    page.on("console", (message) => {
      if (!(tab.reconnecting && message.text().includes("net::ERR_"))) tab.faults.push(`console: ${message.text()}`);
    });
    await page.goto(address);
    return tab;
  }

  /** Runs one named step, and fails if the page has done anything forbidden. */
  async step(name, work) {
    const began = Date.now();
    try {
      const limit = setTimeout(STEP_PATIENCE, null, { ref: false });
      await Promise.race([work(), limit.then(() => assert.fail("the step does not end"))]);
      assert.equal(await this.page.locator("#injected").count(), 0, "text was treated as markup");
      assert.deepEqual(this.faults, []);
    } catch (error) {
      const text = await this.page.locator("body").innerText();
      console.error(
        `The step "${name}" failed at ${this.page.url()}\n${this.faults.join("\n")}\n${text.slice(0, 4000)}`,
      );
      throw error;
    }
    console.log(`${name}: ${Date.now() - began} ms`);
  }

  /** Shows another view, as the browser's back button does. */
  async visit(path, title) {
    await this.page.evaluate((path) => {
      history.pushState(null, "", path);
      dispatchEvent(new PopStateEvent("popstate"));
    }, path);
    await this.heading(title);
  }

  heading(name) {
    return this.page.getByRole("heading", { level: 1, name }).waitFor();
  }

  /** Waits until an element that matches `selector` contains `text`. */
  sees(text, selector = "main") {
    return this.page.locator(selector).filter({ hasText: text }).first().waitFor();
  }

  /** Waits until the graph with this title has data. */
  graph(title) {
    return this.page.locator(`[role=img][aria-label^='${title}'][aria-label*=latest] canvas`).first().waitFor();
  }

  /** Performs an action through its dialog, and returns the command that the dialog showed. */
  async act(label, fields = {}, scope = this.page) {
    await scope.getByRole("button", { name: label, exact: true }).first().click();
    const dialog = this.page.locator("dialog");
    for (const [name, value] of Object.entries(fields)) await dialog.getByLabel(name).fill(value);
    const command = await dialog.evaluate((dialog) => dialog.querySelector(".command code")?.textContent);
    await dialog.getByRole("button", { name: label, exact: true }).click();
    await dialog.waitFor({ state: "detached" });
    return command;
  }

  /**
   * Checks the view with axe-core: wide and light, and then its contrasts 360 pixels wide and dark.
   */
  async audit() {
    const { page } = this;
    if (!(await page.evaluate(() => "axe" in window))) await page.evaluate(AXE);
    for (const [viewport, colorScheme] of [
      [DESKTOP, "light"],
      [{ width: 360, height: 740 }, "dark"],
    ]) {
      await page.setViewportSize(viewport);
      await page.emulateMedia({ colorScheme });
      const violations = await page.evaluate(async (dark) => {
        // All log lines have the same form, and checking each takes seconds.
        const { violations } = await axe.run(
          { exclude: [".log li:nth-child(n+6)"] },
          { preload: false, resultTypes: ["violations"], ...(dark && { runOnly: ["color-contrast"] }) },
        );
        return violations.map(({ id, nodes: [node] }) => `${id}: ${node.html} ${node.failureSummary}`);
      }, colorScheme === "dark");
      assert.deepEqual(violations, [], colorScheme);
      assert.ok(
        await page.evaluate(() => document.documentElement.scrollWidth <= innerWidth),
        "the page scrolls sideways",
      );
    }
    await page.setViewportSize(DESKTOP);
    await page.emulateMedia({ colorScheme: "light" });
  }

  /** Opens the terminal of the container on the screen, and runs a command in it. */
  async useTerminal() {
    const { page } = this;
    const button = page.getByRole("button", { name: "Terminal" });
    await button.click();
    await this.sees("#", ".xterm-rows");
    await page.keyboard.type("printf '\\033[38;2;1;200;3m%s\\n' sum-$((40+2))");
    await page.keyboard.press("Enter");
    await page.waitForFunction(() =>
      [...document.querySelectorAll(".xterm-rows span")].some(
        (span) => span.textContent.includes("sum-42") && getComputedStyle(span).color === "rgb(1, 200, 3)",
      ),
    );
    await page.keyboard.type("exit 3\n");
    await this.sees("The shell exited with code 3.");
    await page.keyboard.press("Shift+Escape");
    await button.and(page.locator(":focus")).press("Enter");
    await page.locator(".xterm").waitFor({ state: "detached" });
  }
}
