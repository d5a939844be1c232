// Steps that the scripts share. They run on a node of a lab, with the page's link and the server's log as arguments.
// With PAGE_SCREENSHOTS=FOLDER they save each view that they check.

const assert = require("node:assert/strict");
const { execFileSync } = require("node:child_process");
const { setTimeout: sleep } = require("node:timers/promises");
const axe = require("axe-core");
const { chromium } = require("playwright-core");

const LIMIT_MS = 120_000;
const DESKTOP = { width: 1280, height: 900 };
const PHONE = { width: 375, height: 900 };
const [link, serverLog] = process.argv.slice(2);

const run = (program, ...words) => execFileSync(program, words, { encoding: "utf8", stdio: "pipe" }).trim();
const netctl = (line, ...words) => run("netctl", ...line.split(" "), ...words);
const api = (method, path, body) =>
  run(
    "curl",
    "-sSf",
    "--unix-socket",
    "/run/netd/netd.sock",
    "-X",
    method,
    "-d",
    JSON.stringify(body),
    `http://netd${path}`,
  );

/** Asks chromium.rs for a fault, and does not wait for it. */
const lab = (fault) => console.log(`lab: ${fault}`);

const opener = (page, name) => page.getByRole("button", { name, exact: true });
const service = (page, name) => page.locator("tbody", { has: page.locator(`.opener:text-is("${name}")`) });
const stage = (page, name, title) => service(page, name).locator(`.stage:has(h3:text-is("${title}"))`);

async function eventually(check) {
  for (const deadline = Date.now() + LIMIT_MS; ; await sleep(250)) {
    try {
      return await check();
    } catch (error) {
      if (Date.now() > deadline) throw error;
    }
  }
}

const shows = (locator, pattern) => eventually(async () => assert.match(await locator.innerText(), pattern));

/** Waits until the connections per second in `locator` are each within 25 %. */
function showsRates(locator, wanted) {
  return eventually(async () => {
    const rates = [...(await locator.innerText()).matchAll(/([\d.]+) conn\/s/g)].map((match) => Number(match[1]));
    const near = rates.length === wanted.length && rates.every((rate, at) => Math.abs(rate / wanted[at] - 1) < 0.25);
    assert(near, `the rates are ${rates}, not ${wanted}`);
  });
}

/** Checks the present view with all of axe-core's default rules, and for content that is cut off. */
async function audit(page, name) {
  if (process.env.PAGE_SCREENSHOTS) await page.screenshot({ path: `${process.env.PAGE_SCREENSHOTS}/${name}.png` });
  if (!(await page.evaluate(() => "axe" in window))) await page.evaluate(axe.source);
  const violations = await page.evaluate(async () => (await axe.run({ resultTypes: ["violations"] })).violations);
  assert.deepEqual(
    violations.map(({ id, nodes }) => `${name}: ${id}: ${nodes[0].html} ${nodes[0].failureSummary}`),
    [],
  );
  const outside = await page.$$eval(
    "body *",
    (all) => all.find((e) => e.getBoundingClientRect().right > innerWidth)?.outerHTML,
  );
  assert.equal(outside, undefined);
  const cutOff = await page.$$eval(
    "body :not(.spoken, input)",
    (all) => all.find((e) => getComputedStyle(e).overflowX !== "visible" && e.scrollWidth > e.clientWidth)?.outerHTML,
  );
  assert.equal(cutOff, undefined);
}

async function look(page, size, colorScheme) {
  await page.setViewportSize(size);
  await page.emulateMedia({ colorScheme });
  await page.mouse.move(0, 0);
  await page.evaluate(() => new Promise((resolve) => (scrollTo(0, 0), requestAnimationFrame(resolve))));
}

/** Opens the link and runs the steps in order. An exception, a breach of the CSP or a foreign request fails them. */
async function story(steps) {
  const browser = await chromium.launch({
    executablePath: run("which", "chromium"),
    args: ["--disable-gpu", "--no-proxy-server"],
  });
  try {
    const context = await browser.newContext({ viewport: DESKTOP, hasTouch: true });
    context.setDefaultTimeout(LIMIT_MS);
    const faults = [];
    context.on("weberror", (event) => faults.push(event.error().stack));
    context.on("console", (line) => /Content Security Policy|Trusted/.test(line.text()) && faults.push(line.text()));
    context.on("request", (request) => request.url().startsWith(new URL(link).origin) || faults.push(request.url()));
    const page = await context.newPage();
    await page.goto(link);
    for (const [name, step] of Object.entries(steps)) {
      console.log(`${Math.round(process.uptime())} s: ${name}`);
      await step(page).finally(() => assert.deepEqual(faults, []));
    }
  } finally {
    await browser.close();
  }
}

module.exports = {
  DESKTOP,
  PHONE,
  link,
  serverLog,
  netctl,
  api,
  lab,
  opener,
  service,
  stage,
  eventually,
  shows,
  showsRates,
  audit,
  look,
  story,
};
