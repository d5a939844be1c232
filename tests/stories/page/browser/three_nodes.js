// The cluster `shop` of clusters.rs, seen from the worker n2.

const assert = require("node:assert/strict");
const { readFileSync } = require("node:fs");
const { DESKTOP, PHONE, link, serverLog, netctl, api, lab, story } = require("./harness");
const { opener, service, stage, shows, showsRates, audit, look } = require("./harness");

const names = (page) => page.locator(".opener").allInnerTexts();
const focused = (page) => page.evaluate(() => document.activeElement.id || document.activeElement.textContent);

async function press(page, keys, focus) {
  for (const key of keys.split(" ")) await page.keyboard.press(key);
  assert.equal(await focused(page), focus, `after ${keys}`);
}

story({
  async "the link works once, and its tab survives a reload"(page) {
    await shows(page.locator("#summary"), /1 service needs attention\s+DNS and data path agree on 3\/3 nodes/);
    assert.doesNotMatch(page.url(), /token/);
    const second = await page.context().newPage();
    await second.goto(link);
    await shows(second.locator("main"), /Each link works once.*not valid/s);
    await audit(second, "sign-in");
    await second.getByLabel("Token").fill(readFileSync(serverLog, "utf8").split("#token=").at(-1));
    await second.keyboard.press("Enter");
    await opener(second, "web").waitFor();
    await second.close();
    await page.reload();
    await opener(page, "web").waitFor();
    assert.deepEqual(await names(page), ["mail", "api", "cache", "db", "web"]);
  },

  async "the keyboard reaches everything"(page) {
    await press(page, "Tab", "pause");
    await press(page, "Tab", "n1 leader");
    await press(page, "ArrowRight Space", "n2");
    await shows(page.locator("#matches"), /on n2/);
    await press(page, "Escape / 8 0 8 0 :", "filter");
    assert.deepEqual(await names(page), ["api"]);
    await press(page, "Escape Tab Tab Tab Enter", "Conn/s");
    await shows(page.locator(".opener").first(), /web/);
    await press(page, "Shift+Tab Enter / ArrowDown ArrowDown Enter", "api");
    assert.equal(await page.locator(".path").count(), 1);
    await press(page, "Escape End Enter", "web");
    assert.equal(await page.locator(".path").getAttribute("aria-label"), "Path to web");
  },

  async "the figures are those of the load"(page) {
    await showsRates(stage(page, "web", "Clients"), [60]);
    await showsRates(stage(page, "web", "Ingress nodes"), [30, 20, 10]);
    await showsRates(stage(page, "web", "Backends"), [20, 20, 20]);
    await shows(service(page, "mail").locator(".drops"), /^[34]\.\d$/);
  },

  async "a backend that is out says why, and its row keeps the focus as it moves up"(page) {
    api("PUT", "/v1/endpoints/canary", { network: "app", service: "web" });
    await shows(stage(page, "web", "Backends"), /canary on n2.*Out · nothing listens on 80\/tcp/s);
    api("PUT", "/v1/endpoints/canary/health", { healthy: false });
    await shows(stage(page, "web", "Backends"), /Out · unhealthy/);
    assert.deepEqual(await names(page), ["mail", "web", "api", "cache", "db"]);
    assert.equal(await focused(page), "web");
  },

  async "Chromium's accessibility tree has what the dots show"(page) {
    const session = await page.context().newCDPSession(page);
    const { nodes } = await session.send("Accessibility.getFullAXTree");
    const expanded = (node) => node.properties?.some(({ name, value }) => name === "expanded" && value.value);
    const tree = nodes.map((node) => `${node.role?.value}: ${node.name?.value}${expanded(node) ? ", expanded" : ""}`);
    const wanted = [
      "button: n1 leader",
      "table: Services",
      "columnheader: Backends",
      "rowheader: web",
      "button: web, expanded",
      "cell: 3 of 4 in use",
      "group: Path to web",
      "heading: Ingress nodes",
    ];
    assert.deepEqual(
      wanted.filter((line) => !tree.includes(line)),
      [],
    );
    await session.detach();
  },

  async "light, dark and phone"(page) {
    await page.locator("h1").click();
    await audit(page, "light");
    await look(page, DESKTOP, "dark");
    await audit(page, "dark");
    await look(page, PHONE, "dark");
    await audit(page, "phone");
    await look(page, { width: 320, height: 1200 }, "light");
    await service(page, "mail").locator(".backends").tap();
    await shows(stage(page, "mail", "Backends"), /Out · exit status 1/);
    await shows(stage(page, "mail", "VIP"), /Drops: no backend/);
    await audit(page, "narrow");
    await opener(page, "mail").tap();
    await look(page, DESKTOP, "light");
  },

  async "a pause holds the screen"(page) {
    await page.locator("#pause").click();
    netctl("service scale cache=4");
    for (let n = 0; n < 2; n++) await page.waitForResponse(/overview/);
    await shows(page.locator("#freshness"), /Paused, \d+ \w+ old/);
    assert.equal(await service(page, "cache").locator(".dot").count(), 2);
    await page.locator("#pause").click();
    await shows(service(page, "cache"), /4\/4/);
  },

  async "policy draws who talks to whom"(page) {
    netctl("policy allow web api:80");
    netctl("policy allow api db:80");
    netctl("network update app --policy-in audit");
    netctl("service update db --policy-in enforce");
    for (const pair of ["web api", "api db", "api cache"]) netctl(`trace ${pair}:80`);
    assert.throws(() => netctl("trace web db:80"));
    const section = page.locator("#policy");
    await shows(section, /web.*db on 80: denied.*api.*cache on 80: passes without a rule/s);
    await section.scrollIntoViewIfNeeded();
    await audit(page, "policy");
    netctl("service update db --policy-in default");
    netctl("network update app --policy-in off");
  },

  async "markup in a runner's message stays text"(page) {
    api("PUT", "/v1/services/odd", { runner: "mine", replicas: 1, placement: { constraints: ["node.hostname==n2"] } });
    await opener(page, "odd").click();
    api("PUT", "/v1/tasks/odd.1/status", { state: "failed", message: '"><em>text</em> &amp;' });
    await shows(stage(page, "odd", "Backends"), /"><em>text<\/em> &amp;/);
    assert.equal(await page.locator("em").count(), 0);
    netctl("service rm -d odd");
    await opener(page, "odd").waitFor({ state: "detached" });
  },

  async "without netd the page is stale, and then recovers"(page) {
    lab("kill-netd n2");
    await shows(page.locator("#alert"), /Not updated since .* Cannot reach netd/);
    await shows(page.locator("#freshness"), /Stale, \d+ \w+ old/);
    await shows(page.locator("#summary"), /Last known/);
    await audit(page, "stale");
    lab("start-netd n2");
    await shows(page.locator("#freshness"), /Live/);
    await showsRates(stage(page, "web", "Clients"), [60]);
  },

  async "a request that hangs makes it stale, too"(page) {
    const held = await new Promise((resolve) => page.route(/overview/, resolve));
    await shows(page.locator("#alert"), /overdue/);
    await held.continue();
    await page.unrouteAll();
    await shows(page.locator("#freshness"), /Live/);
  },

  async "a dead node, no leader, no server"(page) {
    const inShop = "--label com.docker.stack.namespace=shop --constraint node.hostname==n3";
    for (const name of ["shop_db", "shop_queue"]) netctl(`service create ${name} ${inShop} -- sleep 900`);
    await shows(page.locator("#services"), /Stack shop\s*2 services\s+shop_db.*shop_queue/s);

    lab("cut n3");
    await shows(stage(page, "web", "Backends"), /Out · node n3 is down/);
    await shows(page.locator("#nodes"), /n3\s+down.*enters at n3 is not counted/s);
    await shows(page.locator("#summary"), /agree on 2\/3 nodes/);
    await shows(page.locator(".cause"), /^n3 is down\s+Hint: start n3.*shop_db: 1 of 1 tasks have no node.*shop_queue/s);
    await shows(service(page, "shop_db").locator(".problem"), /^\s*waits for n3\s*$/);
    await look(page, DESKTOP, "light");
    await audit(page, "dead-node");
    await look(page, PHONE, "light");
    await audit(page, "dead-node-phone");
    await look(page, DESKTOP, "light");
    lab("kill-netd n1");
    await shows(page.locator("#alert"), /May be out of date. n2 reaches no leader/);
    await audit(page, "no-leader");
    lab("kill ui");
    await shows(page.locator("#alert"), /Cannot reach netctl ui/);
  },
});
