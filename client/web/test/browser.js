// Uses the dashboard in Chromium and saves screenshots. tests/it/web_browser.rs prepares the clusters and runs it:
//
//   node test/browser.js SCENARIO LINK DIRECTORY

import assert from "node:assert/strict";
import { existsSync } from "node:fs";
import { delimiter, join } from "node:path";

import { chromium } from "playwright-core";

/** @import { Browser, Locator, Page } from "playwright-core" */

const DESKTOP = { width: 1280, height: 800 };
const PHONE = { width: 360, height: 740 };
/** `shop/api` has logged this line. */
const LOG_LINE = "&lt;b&gt;bold&lt;/b&gt;";
/** The source of another service contains this. */
const MARKUP = "<img src=x onerror=alert(1)>";

const [scenario, link, directory] = process.argv.slice(2);
const origin = new URL(link).origin;

/**
 * @param {Browser} browser
 * @param {string[]} errors Receives script errors, policy violations, alerts and requests to other origins.
 * @returns {Promise<Page>}
 */
async function openProfile(browser, errors) {
  const context = await browser.newContext({ viewport: DESKTOP });
  context.setDefaultTimeout(60_000);
  const page = await context.newPage();
  page.on("pageerror", (error) => errors.push(error.message));
  page.on("dialog", (dialog) => errors.push(`alert: ${dialog.message()}`) && dialog.dismiss());
  page.on("request", (request) => request.url().startsWith(origin) || errors.push(`request to ${request.url()}`));
  page.on("console", (message) => {
    // The scenarios cause refusals and failed requests on purpose.
    const isExpected = message.text().startsWith("Failed to load resource");
    if (message.type() === "error" && !isExpected) errors.push(message.text());
  });
  return page;
}

/**
 * @param {Page} page
 * @param {string} title
 * @returns {Locator}
 */
function section(page, title) {
  return page.getByRole("region", { name: title, exact: true });
}

/**
 * Saves the page at desktop and phone width in both colour schemes, and checks that it needs no horizontal scrolling.
 * @param {Page} page
 * @param {string} name
 * @returns {Promise<void>}
 */
async function capture(page, name) {
  for (const [device, size] of Object.entries({ phone: PHONE, desktop: DESKTOP })) {
    await page.setViewportSize(size);
    const backgrounds = new Set();
    for (const colorScheme of ["dark", "light"]) {
      await page.emulateMedia({ colorScheme });
      backgrounds.add(await page.evaluate(() => getComputedStyle(document.body).backgroundColor));
      await page.screenshot({ path: join(directory, `${name}-${device}-${colorScheme}.png`), fullPage: true });
    }
    assert.equal(backgrounds.size, 2, `${name} has no dark mode`);
    const width = await page.evaluate(() => document.documentElement.scrollWidth);
    assert.ok(width <= size.width, `${name} is ${width} pixels wide on a ${device}`);
  }
}

/**
 * Reaches a control with the Tab key, and presses Enter.
 * @param {Page} page
 * @param {Locator} control
 * @returns {Promise<void>}
 */
async function activate(page, control) {
  await control.waitFor();
  for (let presses = 0; presses < 50; presses++) {
    if (await control.evaluate((node) => node === document.activeElement)) return page.keyboard.press("Enter");
    await page.keyboard.press("Tab");
  }
  assert.fail(`the keyboard does not reach ${control}`);
}

/**
 * An administrator uses every page, with the keyboard only. `shop/api` has two replicas and two revisions, and `n3` is
 * down.
 * @param {Page} page
 * @param {() => Promise<Page>} newProfile
 * @returns {Promise<void>}
 */
async function admin(page, newProfile) {
  /** @type {(name: string) => Locator} */
  const anchor = (name) => page.getByRole("link", { name, exact: true });
  /** @type {(name: string) => Locator} */
  const button = (name) => page.getByRole("button", { name, exact: true }).first();
  /** @type {(name: string) => Locator} */
  const tab = (name) => page.getByRole("navigation", { name: "Tabs" }).getByRole("link", { name });
  const dialog = page.getByRole("dialog");
  /** @type {(name: string) => Locator} */
  const choice = (name) => dialog.getByRole("button", { name, exact: true });
  /** @type {(text: RegExp) => Promise<void>} */
  const summary = (text) => page.locator(".summary").filter({ hasText: text }).waitFor();

  await page.goto(link);
  await section(page, "Findings").getByText("n3").first().waitFor();
  await section(page, "Nodes").getByText(/mesh: n\d/).first().waitFor();
  assert.equal(page.url(), `${origin}/#/`, "the code stays in the address bar");
  await section(page, "Services").getByText(MARKUP).waitFor();
  assert.equal(await page.locator("img").count(), 0, "a name became markup");
  await capture(page, "overview");

  const stranger = await newProfile();
  await stranger.goto(link);
  await stranger.getByText("has been used").waitFor();
  assert.equal(await stranger.getByText("shop/api").count(), 0);
  await stranger.close();

  await page.reload();
  const api = section(page, "Services").getByRole("link", { name: "shop/api" });
  await api.waitFor();
  await page.keyboard.press("/");
  await page.keyboard.type("shop/api");
  assert.equal(await section(page, "Services").getByRole("link").count(), 1);
  await activate(page, api);
  await page.locator(".plot path[d*=L]").first().waitFor({ state: "attached" });
  await page.locator(".plot .marker text", { hasText: "v2" }).first().waitFor();
  await section(page, "Last rollout").getByText(/done in|finished with/).waitFor();
  await capture(page, "service");
  await page.getByRole("slider").press("ArrowLeft");
  assert.equal(await page.locator(".plot .cursor").count(), await page.locator(".plot").count());
  await page.getByRole("combobox", { name: "Period" }).selectOption("7 days");
  await page.locator(".plot text", { hasText: "7 days ago" }).first().waitFor();
  await page.getByRole("combobox", { name: "Period" }).selectOption("10 minutes");
  await page.locator(".plot text", { hasText: "10 min ago" }).first().waitFor();
  await page.getByRole("combobox", { name: "Period" }).selectOption("1 hour");

  /** @type {string[]} */
  const changes = [];
  page.on("request", (request) => request.method() === "POST" && changes.push(request.url().split("/shop/api/")[1]));
  for (const name of ["Restart", "Scale", "Stop", "Roll back to v1"]) {
    await activate(page, button(name));
    await dialog.getByRole("heading", { name: "shop/api" }).waitFor();
    await page.keyboard.press(name === "Scale" ? "Escape" : "Enter");
    await dialog.waitFor({ state: "detached" });
  }
  assert.deepEqual(changes, [], "a change was sent without confirmation");

  await activate(page, button("Scale"));
  await page.keyboard.type("100000\n");
  await dialog.getByRole("alert").getByText("500").waitFor();
  await capture(page, "dialog");
  await page.keyboard.press("Control+A");
  await page.keyboard.type("3\n");
  await summary(/running.*3\/3 ready/);
  await page.locator(".deploys").getByText("scale to 3").waitFor();
  await page.locator(".plot .marker text", { hasText: "v2" }).first().waitFor();
  assert.ok(await button("Scale").evaluate((node) => node === document.activeElement), "a refresh moved the focus");

  await activate(page, tab("Logs"));
  const log = page.getByRole("log");
  await log.getByText(LOG_LINE, { exact: true }).first().waitFor();
  await capture(page, "logs");
  await page.keyboard.press("/");
  await page.keyboard.type("Bold\n");
  await page.getByRole("checkbox", { name: "Follow" }).press("Space");
  await log.getByText(LOG_LINE, { exact: true }).first().waitFor();
  await page.getByRole("checkbox", { name: "Match case" }).press("Space");
  await page.getByText("No line matches.").waitFor();
  await page.getByRole("searchbox").fill("(");
  await page.getByRole("checkbox", { name: "Regular expression" }).press("Space");
  await section(page, "Logs").getByRole("alert").getByText("Error").waitFor();

  await activate(page, button("Restart"));
  await activate(page, choice("Restart"));
  await summary(/running.*3\/3 ready.*v4/);

  await activate(page, tab("History"));
  await activate(page, section(page, "Revisions").getByRole("button", { name: "Roll back to v1" }));
  await dialog.getByText("env VERSION changed").waitFor();
  await activate(page, choice("Roll back to v1"));
  await summary(/running.*v5/);
  await section(page, "Revisions").getByRole("rowheader", { name: "v5" }).waitFor();
  assert.equal(await page.locator(":focus").textContent(), "Roll back to v1", "a new row moved the focus");
  await capture(page, "history");
  assert.deepEqual(changes, ["scale/100000", "scale/3", "restart", "rollback/1/from/4"]);

  await anchor("v3").press("Enter");
  await section(page, "Configuration").getByText("+ replicas = 3").waitFor();
  await section(page, "Configuration").getByText('VERSION = "[hidden]"').waitFor();
  await section(page, "Configuration").locator("code", { hasText: "orca export shop/api" }).waitFor();
  await capture(page, "configuration");

  await page.goto(`${origin}/#/events`);
  await page.getByRole("searchbox").fill("scaled");
  await section(page, "Events").getByText("scaled from 2 to 3 replicas").waitFor();
  await page.getByRole("searchbox").clear();
  await capture(page, "events");
  await anchor("Nodes").press("Enter");
  await anchor("n2").press("Enter");
  await page.locator(".plot .limit").first().waitFor();
  await capture(page, "node");
  await anchor("Jobs").press("Enter");
  await page.getByText("There are no jobs").waitFor();

  await anchor("Backups").press("Enter");
  await section(page, "Cluster state").getByText("ago").first().waitFor();
  await capture(page, "backups");
  await anchor("Operations").press("Enter");
  await section(page, "Finished").getByText("succeeded").first().waitFor();
  await capture(page, "operations");
  await anchor("Certificates").press("Enter");
  await page.getByRole("rowheader", { name: "api.test" }).waitFor();
  await capture(page, "certificates");

  await page.route("**/api/**", (route) => route.abort());
  await page.getByRole("alert").getByText("The data below is from").waitFor();
  await capture(page, "disconnected");
  await page.unrouteAll();
  await page.getByText("The data below is from").waitFor({ state: "detached" });

  await page.goto(`${origin}/#/services/shop/missing`);
  await page.getByRole("alert").getByText(/\bshop\/missing/).waitFor();

  await page.goto(`${origin}/#/`);
  await page.getByRole("link", { name: /markup$/ }).last().press("Enter");
  await activate(page, button("Stop"));
  assert.equal(await page.getByRole("button", { name: "Roll back" }).count(), 0, "v1 is offered a rollback");
  await activate(page, choice("Stop"));
  await page.locator(".result:focus").waitFor();
  await activate(page, button("Start"));
  await activate(page, choice("Start"));
  await summary(/running/);
}

/**
 * @param {Page} page
 * @returns {Promise<void>}
 */
async function viewer(page) {
  await page.goto(link);
  await section(page, "Services").getByRole("link", { name: "shop/api" }).click();
  await page.getByRole("link", { name: "History" }).click();
  await section(page, "Revisions").getByRole("rowheader", { name: "v1" }).waitFor();
  await page.locator(".summary").getByText("ready").waitFor();
  assert.equal(await page.getByRole("button").count(), 0, "a viewer is offered changes");
}

/**
 * `shop/api` has a canary that waits for its promotion.
 * @param {Page} page
 * @returns {Promise<void>}
 */
async function canary(page) {
  const promote = page.getByRole("button", { name: "Promote", exact: true });
  const dialog = page.getByRole("dialog");

  await page.goto(link);
  await section(page, "Services").getByRole("link", { name: "shop/api" }).click();
  await promote.waitFor();
  await capture(page, "canary");
  await activate(page, promote);
  await dialog.getByText(/v\d+ replaces all other replicas/).waitFor();
  await activate(page, dialog.getByRole("button", { name: "Promote", exact: true }));

  await page.locator(".summary").filter({ hasText: /running.*(\d)\/\1 ready/ }).waitFor();
  assert.equal(await promote.count(), 0, "a promoted revision is offered a promotion");
}

/**
 * Measures the time from opening the link until the services are painted, and the time to find one of the 500.
 * @param {Page} page
 * @returns {Promise<void>}
 */
async function large(page) {
  // Chromium is still starting when its first page opens, and a user's browser is already running.
  await page.goto(`${origin}/icon.svg`);
  await page.screenshot();
  await page.addInitScript(() => {
    window.painted = new Promise((resolve) => {
      new MutationObserver((_, observer) => {
        if (!document.querySelector("tbody th a")) return;
        observer.disconnect();
        // A task that an animation frame queues runs after that frame is painted.
        requestAnimationFrame(() => setTimeout(() => resolve(performance.now())));
      }).observe(document, { childList: true, subtree: true });
    });
  });
  await page.goto(link);
  const loadMs = await page.evaluate(() => window.painted);
  const filterMs = await page.getByRole("searchbox").evaluate(async (input) => {
    const start = performance.now();
    input.value = "/s499";
    input.dispatchEvent(new Event("input"));
    await new Promise((resolve) => requestAnimationFrame(() => setTimeout(resolve)));
    return performance.now() - start;
  });
  console.log(`500 services: painted after ${loadMs.toFixed(0)} ms, filtered in ${filterMs.toFixed(0)} ms`);
  assert.equal(await section(page, "Services").getByRole("link").count(), 1);
  await page.getByRole("searchbox").clear();
  await page.screenshot({ path: join(directory, "large.png") });
  await page.getByRole("button", { name: "Show all 500" }).click();
  assert.equal(await section(page, "Services").locator("a").count(), 500);
}

const executablePath = process.env.PATH.split(delimiter).map((path) => join(path, "chromium")).find(existsSync);
assert.ok(executablePath, "chromium is not on the PATH");
const args = ["--disable-gpu", "--disable-quic", "--disable-background-networking", "--disable-component-update"];
const chrome = await chromium.launch({ executablePath, args });
try {
  /** @type {string[]} */
  const errors = [];
  const page = await openProfile(chrome, errors);
  try {
    await { admin, viewer, canary, large }[scenario](page, () => openProfile(chrome, errors));
  } catch (error) {
    await page.screenshot({ path: join(directory, `${scenario}-failure.png`), fullPage: true });
    console.error(errors);
    throw error;
  }
  assert.deepEqual(errors, []);
} finally {
  await chrome.close();
}
