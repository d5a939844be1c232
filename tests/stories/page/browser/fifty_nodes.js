// The cluster `company` of clusters.rs: 200 services on 50 nodes.

const assert = require("node:assert/strict");
const { writeFileSync } = require("node:fs");
const { DESKTOP, PHONE, lab, opener, service, stage, shows, showsRates, audit, look, story } = require("./harness");

const NODES = Number(process.env.PAGE_NODES ?? 50);

story({
  async "every node, service and backend is there"(page) {
    await shows(page.locator("#summary"), new RegExp(`All nodes and services are ready.*${NODES}/${NODES} nodes`, "s"));
    assert.equal(await page.locator(".chip").count(), NODES);
    assert.equal(await page.locator(".opener").count(), 200);
    assert.equal(await page.locator(".dots .ready").count(), 279 + NODES);
  },

  async "a reading costs the browser little"(page) {
    const READINGS = 5;
    const session = await page.context().newCDPSession(page);
    // CPU time, which a loaded machine does not stretch.
    await session.send("Performance.enable", { timeDomain: "threadTicks" });
    let json;
    for (let n = 0; n < READINGS; n++) json = await (await page.waitForResponse(/overview/)).body();
    const { metrics } = await session.send("Performance.getMetrics");
    const ms = (1000 * metrics.find(({ name }) => name === "TaskDuration").value) / READINGS;
    console.log(`a reading has ${json.length} bytes and takes ${ms.toFixed(0)} ms of the page's thread`);
    if (process.env.PAGE_SCREENSHOTS) writeFileSync(`${process.env.PAGE_SCREENSHOTS}/fifty.json`, json);
    assert(ms < 500 && json.length < 500_000);
  },

  async "a service on every node stays short"(page) {
    await page.locator("#filter").fill("edge.");
    await shows(page.locator("#matches"), /^1 of 200$/);
    await opener(page, "edge").click();
    await showsRates(stage(page, "edge", "Ingress nodes"), [5, 5, 5, 5, 5, 25]);
    assert.equal(await stage(page, "edge", "Backends").locator("li").count(), 8);
    await audit(page, "fifty-open");
    await page.getByText(`Show all ${NODES} backends`).click();
    assert.equal(await stage(page, "edge", "Backends").locator("li").count(), NODES);
    await page.keyboard.press("Escape");
    await page.locator("#filter").fill("");
  },

  async "a dead node's services come first"(page) {
    lab("cut n7");
    await service(page, "edge").locator(".dot.failed").waitFor();
    await page.locator("#pause").click();
    await shows(page.locator("#nodes"), /n7\s+down/);
    assert(await page.locator("tbody").first().getAttribute("data-severity"));
    await look(page, DESKTOP, "dark");
    await audit(page, "fifty");
    await page.locator(".chip", { hasText: "n7" }).click();
    await shows(page.locator("#matches"), /^\d\d? of 200 on n7$/);
    await look(page, PHONE, "light");
    assert((await page.locator(".chip").count()) < NODES);
    await audit(page, "fifty-phone");
  },
});
