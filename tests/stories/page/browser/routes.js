// The 30 routes of docker_https/traffic.rs. One of them leads to a server that speaks only HTTP/2.

const assert = require("node:assert/strict");
const { netctl, story, service, opener, shows, eventually, audit, look, DESKTOP, PHONE } = require("./harness");

const routeRows = (page) => page.locator("#https tbody");
const route = (page, name) => routeRows(page).filter({ has: page.getByRole("link", { name, exact: true }) });
const MEND = "service publish orders https://orders.example.com --upstream h2c";

story({
  async "a route that answers only 502 is a problem of its service"(page) {
    await shows(page.locator("#summary"), /1 service needs attention/);
    await shows(service(page, "orders"), /answers only 502/);
    await shows(routeRows(page).first(), new RegExp(`Try: netctl ${MEND}`));
  },

  async "each route has its figures"(page) {
    await shows(route(page, "shop.example.com/api"), /api:8080\s+12\s+8\s+0\s+0\s+4\s+[\d.]+\sms/);
    await shows(route(page, "shop.example.com"), /1\.2k/);
  },

  async "all 30 routes fit a desktop and a phone"(page) {
    await audit(page, "routes-folded");
    await page.getByRole("button", { name: "Show all 30" }).click();
    assert.equal(await routeRows(page).count(), 30);
    await shows(route(page, "www.example.com"), /redirect to example.com/);
    await look(page, { ...DESKTOP, height: 2150 }, "light");
    await audit(page, "routes-wide");
    await look(page, { ...PHONE, height: 2700 }, "dark");
    await audit(page, "routes-phone");
    await look(page, DESKTOP, "light");
  },

  async "a service shows its names as links, and the filter finds them"(page) {
    const link = service(page, "api").getByRole("link", { name: "api.example.com/v1" });
    assert.equal(await link.getAttribute("href"), "https://api.example.com/v1");

    await page.getByLabel("Filter services").fill("https://tenant-12.example");
    assert.deepEqual(await page.locator(".opener").allInnerTexts(), ["tenants"]);
    assert.equal(await service(page, "tenants").getByRole("link").first().innerText(), "tenant-12.example.com");
    assert.equal(await routeRows(page).count(), 1);

    await opener(page, "tenants").click();
    assert.equal(await service(page, "tenants").getByRole("link").count(), 14, "the wildcard is no link");
    await audit(page, "routes-filtered");
    await page.getByLabel("Filter services").fill("");
  },

  async "the problem ends when the route is mended"(page) {
    netctl(MEND);
    await eventually(async () => assert.doesNotMatch(await page.locator("main").innerText(), /only 502/));
    await shows(page.locator("#summary"), /All nodes and services are ready/);
  },
});
