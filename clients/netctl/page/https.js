// The table of HTTPS routes: where each leads, its recent requests, and its certificate.

import { h, spoken } from "./dom.js";
import { filterWords, latency, sentence, short } from "./format.js";
import { remedyText } from "./problems.js";

/** Further routes fold away, unless they have a problem or a warning. */
const MAX_ROWS = 12;

/** A column needs a window `from` pixels wide. */
const COLUMNS = [
  { id: "route", title: "Route", cell: routeCell },
  { id: "target", title: "Leads to", from: 760, cell: target },
  { id: "requests", title: "Requests", cell: ({ traffic }) => count(traffic?.requests) },
  statusClass("2xx", 1000),
  statusClass("3xx", 1000),
  statusClass("4xx", 600),
  statusClass("5xx", 0),
  percentile("p50", "Median", 860),
  percentile("p95", "95 %", 0),
  { id: "expires", title: "Certificate until", from: 1120, cell: expiry },
];

function statusClass(name, from) {
  return { id: `status-${name}`, title: name, from, cell: ({ traffic }) => count(traffic?.statuses[name]) };
}

function percentile(id, title, from) {
  const cell = ({ traffic }) => (traffic?.[`${id}_us`] == null ? none() : latency(traffic[`${id}_us`]));
  return { id, title, from, cell };
}

const none = () => [h("span", { class: "muted", "aria-hidden": true }, "–"), spoken("unknown")];
const count = (n) => (n === undefined ? none() : h("span", { class: n ? "busy" : "muted" }, n < 1000 ? n : short(n)));
const remark = ({ problem, warning }) => problem ?? warning;

function severity({ problem, warning, served, failing }) {
  if (problem) return served && !failing ? "warn" : "bad";
  return warning ? "warn" : null;
}

/** A wildcard is no address that a browser could open. */
export function routeLink(name) {
  if (name.startsWith("*")) return h("span", { key: name }, name);
  return h("a", { key: name, href: `https://${name}`, target: "_blank", rel: "noopener noreferrer" }, name);
}

/** A problem or a warning comes first, and a route without requests last. An order by rate would swap rows at each reading. */
const rank = (route) => (remark(route) ? 2 : Number(route.traffic?.requests > 0));

/** The filter of the services applies here too. */
export function httpsSection(view) {
  const all = view.overview.https;
  if (all.length === 0) return null;

  const words = filterWords(view.filter);
  const found = all
    .filter((route) => words.every((word) => `https://${route.name}/ ${route.service} ${route.port}`.includes(word)))
    .sort((a, b) => rank(b) - rank(a));
  const shown = found.filter((route, at) => view.allRoutes || at < MAX_ROWS || remark(route));
  const toggle = h(
    "button",
    { class: "link", onclick: () => view.set({ allRoutes: !view.allRoutes }) },
    view.allRoutes ? "Show fewer" : `Show all ${found.length}`,
  );

  const traffic = all.find((route) => route.traffic)?.traffic;
  const of = found.length < all.length ? ` of ${all.length}` : "";
  const period = traffic ? ` · last ${traffic.window_secs / 60} min` : "";
  const missing = traffic?.missing_nodes.join(", ");
  const { single_proxy } = view.overview;
  return [
    h(
      "div",
      { class: "heading" },
      h("h2", {}, "HTTPS routes"),
      h("p", { class: "muted" }, `${found.length}${of}${period}`),
      found.length > MAX_ROWS && toggle,
    ),
    h("div", { class: "card" }, found.length ? table(shown) : h("p", { class: "empty muted" }, "No route matches.")),
    missing && h("p", { class: "notes muted" }, `The requests of ${missing} are missing.`),
    single_proxy && h("p", { class: "notes warn" }, problemText(single_proxy)),
  ];
}

function table(routes) {
  const columns = COLUMNS.filter(({ from = 0 }) => innerWidth >= from);
  const headings = columns.map(({ id, title }) => h("th", { key: id, class: id, scope: "col" }, title));
  const bodies = routes.map((route) => rows(route, columns));
  return h("table", { "aria-label": "HTTPS routes" }, h("thead", {}, h("tr", {}, headings)), bodies);
}

function rows(route, columns) {
  const cells = columns.map(({ id, cell }, at) =>
    h(at ? "td" : "th", { key: id, class: id, scope: at ? null : "row" }, cell(route)),
  );
  const problem = remark(route) && h("p", { class: severity(route) }, problemText(remark(route)));
  return h(
    "tbody",
    { key: route.name, "data-severity": severity(route) },
    h("tr", { class: "figures" }, cells),
    problem && h("tr", { class: "why" }, h("td", { colspan: columns.length }, problem)),
  );
}

function problemText({ message, remedies }) {
  return [sentence(message), remedies.map((remedy) => [" ", remedyText(remedy)])];
}

function routeCell({ name, has_password, served, problem }) {
  const badges = [has_password && "password", !served && !problem && "pending"].filter(Boolean);
  return [routeLink(name), badges.map((badge) => [" ", h("small", { class: "badge" }, badge)])];
}

function target({ service, port, redirect }) {
  if (!redirect) return [service, h("span", { class: "muted" }, `:${port}`)];
  return [h("span", { class: "muted" }, "redirect to "), redirect.replace(/^https:\/\//, "")];
}

function expiry({ expires_at }) {
  if (!expires_at) return none();
  return h("span", { class: "muted" }, new Date(expires_at * 1000).toLocaleDateString([], { dateStyle: "medium" }));
}
