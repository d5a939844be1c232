// An opened row: the way from the clients over the ingress nodes and the VIP to the backends.

import { h, spoken } from "./dom.js";
import { byteRate, bytes, dropReasons, drops, short } from "./format.js";
import { dot, notable, shareBar } from "./marks.js";

/** Further backends wait behind a button. */
const MAX_BACKENDS = 8;

export function path(service, view) {
  return h(
    "div",
    { class: "path", role: "group", "aria-label": `Path to ${service.name}` },
    stage("Clients", clients(service, view)),
    stage("Ingress nodes", ingress(service, view)),
    stage(service.vips.length ? "VIP" : "No VIP", balancer(service)),
    stage("Backends", backends(service, view), moreBackends(service, view)),
  );
}

const stage = (title, boxes, after) => h("div", { class: "stage" }, h("h3", {}, title), h("ul", {}, boxes), after);
const box = (attributes, ...lines) => h("li", attributes, h("div", { class: "box" }, lines));
const placeholder = (text) => box({ class: "out" }, h("p", { class: "muted" }, text));
const line = (left, right) => h("p", { class: "pair" }, h("span", {}, left), " ", h("span", {}, right));
const muted = (text) => h("span", { class: "muted" }, text);
const code = (text) => h("code", {}, text);
const connections = (rates) => [h("b", {}, short(rates.connections)), muted(" conn/s")];

function losses(rates) {
  return [
    rates.retransmissions > 0 && h("p", { class: "warn" }, `${short(rates.retransmissions)} retransmissions/s`),
    drops(rates) > 0 && h("p", { class: "bad" }, `Drops: ${dropReasons(rates)}`),
  ];
}

function clients({ networks, ports, rates }, { overview }) {
  const figures = [
    line(h("b", {}, "All"), connections(rates)),
    line(muted("send"), byteRate(rates.bytes_in)),
    line(muted("receive"), byteRate(rates.bytes_out)),
    h("hr", {}),
  ];
  return box(
    {},
    overview.measured && figures,
    ports.map((port) => line(muted("port"), code(port))),
    networks.map((network) => [
      line(muted("network"), network),
      (overview.subnets[network] ?? []).map((subnet) => h("p", { class: "muted" }, code(subnet))),
    ]),
  );
}

function ingress(service, view) {
  if (!service.ingress.length && bytes(service.rates) > 0) return placeholder("Bytes counted at the tasks");
  if (!service.ingress.length) return placeholder(view.overview.measured ? "No traffic now" : "Not measured");
  return service.ingress.map(({ nodes, rates }) => {
    const [node] = nodes;
    const name = nodes.length > 1 ? `${nodes.length} others` : [dot(node), h("b", {}, view.nodeName(node))];
    return box({ key: node }, line(name, connections(rates)), line("", muted(byteRate(bytes(rates)))), losses(rates));
  });
}

function balancer({ vips, lb, prefer, rates }) {
  const addresses = vips.map(({ network, v4, v6 }) => [
    line(h("b", {}, code(v4)), muted(network)),
    v6 && h("p", { class: "muted" }, code(v6)),
  ]);
  const method = vips.length ? [h("hr", {}), line(muted("balancing"), lb)] : h("p", {}, "DNS names the backends");
  const nearest = prefer.map((locality, at) => line(muted(at ? "then" : "prefers"), locality));
  return box({}, addresses, method, nearest, losses(rates));
}

function backends(service, view) {
  if (!service.backends.length) return placeholder("No backends");
  const limit = view.allBackends.has(service.name) ? Infinity : MAX_BACKENDS;
  return notable(service.backends, limit, view.node).map(({ name, node, addresses, state, why, rates }) => {
    // A draining backend still has traffic.
    const figures = view.overview.measured && (!why || bytes(rates) > 0);
    const title = [dot(node, state), h("b", {}, name), muted(` on ${view.nodeName(node)}`)];
    const address = h("code", { class: "muted", title: addresses.join("\n") }, addresses[0]);
    return box(
      { key: `${name} ${node}`, class: why ? `out ${state}` : null },
      line(title, figures && connections(rates)),
      line(address, figures && muted(byteRate(bytes(rates)))),
      why ? h("p", { class: state === "failed" ? "bad" : "warn" }, h("b", {}, "Out"), ` · ${why}`) : spoken("in use"),
      losses(rates),
      shareBar(node, rates.connections, service.rates.connections),
    );
  });
}

function moreBackends({ name, backends }, view) {
  const label = view.allBackends.has(name) ? "Show fewer" : `Show all ${backends.length} backends`;
  const onclick = () => view.toggle(view.allBackends, name);
  return backends.length > MAX_BACKENDS && h("button", { class: "link", onclick }, label);
}
