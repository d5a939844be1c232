// The table of services.

import { h, spoken } from "./dom.js";
import { isCutOff, waysOut } from "./egress.js";
import { byteRate, bytes, counted, dropReasons, drops, filterWords, short } from "./format.js";
import { routeLink } from "./https.js";
import { dot, notable, sparkline } from "./marks.js";
import { path } from "./path.js";

const MAX_DOTS = 60;
const MAX_PORTS = 2;
const MAX_ROUTES = 3;

/** A column with a `weight` can order the table, heaviest first. It needs a window `from` pixels wide. */
const COLUMNS = [
  { id: "name", title: "Service", weight: () => 0, cell: opener },
  {
    id: "vip",
    title: "VIP",
    from: 1000,
    cell: (service) =>
      some(
        service.vips.map((vip) => vip.v4),
        1,
      ),
  },
  { id: "ports", title: "Published", from: 760, cell: (service) => some(service.ports, MAX_PORTS) },
  { id: "backends", title: "Backends", weight: (service) => ["warn", "bad"].indexOf(severity(service)), cell: dots },
  { id: "trend", title: "Trend", from: 860, cell: trend },
  figure("connections", "Conn/s", 0, (rates) => rates.connections, short),
  figure("bytes", "Traffic", 1120, bytes, byteRate),
  figure("drops", "Drops/s", 520, drops, short),
];

function figure(id, title, from, of, format) {
  const weight = (service) => of(service.rates);
  const cell = (service, { overview }) =>
    h("span", { class: weight(service) ? "busy" : "muted" }, overview.measured ? format(weight(service)) : "–");
  return { id, title, from, weight, cell };
}

/** "bad" if no backend serves, a route answers only 502 or a way out is closed, "warn" for any other problem, else `null`. */
export function severity(service) {
  const { ready, wanted, problem, activity, failing_route } = service;
  if (failing_route || isCutOff(service)) return "bad";
  if (activity !== "job" && ready < wanted) return ready ? "warn" : "bad";
  return problem ? "warn" : null;
}

/** The services that pass the filter and the chosen node, in the chosen order. */
export function matching({ overview, filter, node, order }) {
  const words = filterWords(filter);
  const { weight } = COLUMNS.find((column) => column.id === order);
  return overview.services
    .filter((service) => node === null || service.backends.some((backend) => backend.node === node))
    .filter((service) => words.every((word) => searchable(service).includes(word)))
    .sort((a, b) => weight(b) - weight(a));
}

function searchable({ name, stack, image, routes, ports, vips, backends, ways_out }) {
  const urls = routes.map((route) => `https://${route}/`);
  const parts = [name, urls, ports, vips.map((vip) => [vip.v4, vip.v6]), backends.map((b) => [b.name, b.addresses])];
  parts.push(stack, image, ways_out.map((way) => [way.address, way.gateway]));
  return parts.flat(Infinity).join(" ").toLowerCase();
}

export function serviceTable(services, view) {
  if (!services.length) {
    const first = ["No services yet. Create one with ", h("code", {}, "netctl service create"), "."];
    return h("p", { class: "empty muted" }, view.overview.services.length ? "No service matches." : first);
  }
  const columns = COLUMNS.filter(({ from = 0 }) => innerWidth >= from);
  const headings = columns.map((column) => heading(column, view));
  const hasStacks = view.overview.services.some((service) => service.stack !== null);
  // The stacks follow the order of their first services, so that the chosen order still leads.
  const bodies = [...groupByStack(services)].map(([stack, members]) => [
    hasStacks && stackHeading(stack, members, columns),
    members.map((service) => rows(service, columns, view)),
  ]);
  return h("table", { "aria-label": "Services" }, h("thead", {}, h("tr", {}, headings)), bodies);
}

function groupByStack(services) {
  const stacks = new Map();
  for (const service of services) {
    if (!stacks.has(service.stack)) stacks.set(service.stack, []);
    stacks.get(service.stack).push(service);
  }
  return stacks;
}

function stackHeading(stack, members, columns) {
  const title = stack === null ? "Without a stack" : `Stack ${stack}`;
  const count = h("small", { class: "muted" }, counted(members.length, "service"));
  const cell = h("th", { colspan: columns.length, scope: "colgroup" }, h("b", {}, title), count);
  // No service has a space in its name, so the key is free.
  return h("tbody", { key: title, class: "stack" }, h("tr", {}, cell));
}

function heading({ id, title, weight }, view) {
  const direction = id === "name" ? "ascending" : "descending";
  const label = weight ? h("button", { onclick: () => view.set({ order: id }) }, title) : title;
  return h("th", { key: id, class: id, scope: "col", "aria-sort": view.order === id ? direction : null }, label);
}

function rows(service, columns, view) {
  const open = view.open.has(service.name);
  const cells = columns.map(({ id, cell }, at) =>
    h(at ? "td" : "th", { key: id, class: id, scope: at ? null : "row" }, cell(service, view)),
  );
  const across = (kind, content) => h("tr", { class: kind }, h("td", { colspan: columns.length }, content));
  const onclick = ({ target }) => {
    // Selecting an address to copy it ends with a click, too.
    if (target.closest("button") || !String(getSelection())) view.toggle(view.open, service.name);
  };
  return h(
    "tbody",
    { key: service.name, "data-severity": severity(service), class: open ? "open" : null },
    h("tr", { class: "service", onclick }, cells),
    (service.image || service.routes.length > 0) && across("names", imageAndRoutes(service, open, view)),
    service.ways_out.length > 0 && across("ways-out", waysOut(service, view)),
    service.problem && across("problem", h("p", { class: severity(service) }, service.problem)),
    open && across("details", path(service, view)),
  );
}

/** A closed row shows a few routes, and first those that the filter has found. */
function imageAndRoutes({ image, routes }, open, { filter }) {
  const words = filterWords(filter);
  const isFound = (route) => words.some((word) => `https://${route}/`.includes(word));
  const shown = open ? routes : routes.toSorted((a, b) => isFound(b) - isFound(a)).slice(0, MAX_ROUTES);
  const imageName = image && h("code", { class: "muted" }, spoken("image "), image);
  return h("p", {}, imageName, shown.map(routeLink), more(routes.length - shown.length));
}

function opener({ name, activity }, view) {
  const button = h("button", { class: "opener", "aria-expanded": view.open.has(name) }, name);
  return [button, activity && h("small", { class: "badge" }, activity)];
}

function some(values, limit) {
  if (!values.length) return [h("span", { class: "muted", "aria-hidden": true }, "–"), spoken("none")];
  const shown = values.slice(0, limit).map((value) => [h("code", {}, value), " "]);
  return [shown, more(values.length - limit)];
}

const more = (n) => n > 0 && h("small", { class: "muted" }, `+${n}`);

function dots(service, view) {
  const { ready, wanted, backends, activity } = service;
  // A route or a way out can fail although all backends are in use.
  const tone = (service.failing_route || isCutOff(service)) && ready >= wanted ? null : severity(service);
  const marks = notable(backends, MAX_DOTS, view.node).map(({ name, node, state, why }) => {
    const title = `${name} on ${view.nodeName(node)}: ${why ?? "in use"}`;
    return dot(node, state, { title, faded: view.node !== null && view.node !== node });
  });
  return [
    spoken(`${ready} of ${wanted} ${activity === "job" ? "complete" : "in use"}`),
    h(
      "div",
      { "aria-hidden": true },
      h("span", { class: `count ${tone ?? "muted"}` }, `${ready}/${wanted}`),
      h("span", { class: "dots" }, marks, more(backends.length - MAX_DOTS)),
    ),
  ];
}

function trend({ history }) {
  return [sparkline(history), history.length > 0 && spoken(`peak ${short(Math.max(...history))} per second`)];
}

export function footnotes({ sampling, unattributed }) {
  return [
    sampling > 1 && h("p", {}, `Bytes are estimated from 1 packet in ${sampling}, so small rates jump.`),
    drops(unattributed) > 0 && h("p", {}, `Drops that belong to no service: ${dropReasons(unattributed)}`),
  ];
}
