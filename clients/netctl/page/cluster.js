// The top of the page: the verdict, the cluster's totals and the nodes.

import { h } from "./dom.js";
import { byteRate, bytes, counted, drops, sentence, short } from "./format.js";
import { dot } from "./marks.js";
import { severity } from "./services.js";

/** Chips of ordinary nodes beyond these fold away. */
const maxChips = () => (innerWidth < 700 ? 8 : 60);

const SILENT = {
  down: { word: "down", tone: "bad" },
  daemon_down: { word: "netd down", tone: "warn" },
  unknown: { word: "not seen", tone: "warn" },
};

const trouble = (node) => SILENT[node.health] ?? (node.has_problem ? { word: "problem", tone: "warn" } : null);

export function verdict({ nodes, addresses, services, https = [], problems, agreeing }) {
  if (agreeing === null) return { tone: "bad", text: "No leader answers" };
  const vacant = addresses.find(({ holder }) => !holder);
  if (vacant) return { tone: "bad", text: `No node holds ${vacant.address}` };
  const counts = {
    node: nodes.filter(trouble).length,
    service: services.filter(severity).length,
    // A route that answers only 502 counts as a problem of its service.
    route: https.filter(({ problem, failing }) => problem && !failing).length,
    "cluster problem": problems.filter(({ is_error, is_of_cluster }) => is_error && is_of_cluster).length,
  };
  const parts = Object.entries(counts).flatMap(([noun, n]) => (n ? counted(n, noun) : []));
  if (!parts.length) return { tone: "good", text: "All nodes and services are ready" };
  const outage =
    nodes.some((node) => node.health === "down") || services.some((service) => severity(service) === "bad");
  const verb = Object.values(counts).reduce((a, b) => a + b) === 1 ? "needs" : "need";
  return { tone: outage ? "bad" : "warn", text: `${parts.join(" and ")} ${verb} attention` };
}

export function summary({ overview, stale }) {
  const { agreeing, nodes, rates, measured } = overview;
  const { tone, text } = verdict(overview);
  const agreement =
    agreeing === null
      ? "The state of the other nodes is unknown"
      : `DNS and data path agree on ${agreeing}/${nodes.length} nodes`;
  const total = (name, value, tone) =>
    h("div", {}, h("dt", {}, name), h("dd", { class: tone }, measured ? value : "–"));
  return [
    h(
      "div",
      { class: "verdict" },
      h(
        "i",
        { class: `sign ${stale ? "muted" : tone}`, "aria-hidden": true },
        stale ? "?" : tone === "good" ? "✓" : "!",
      ),
      h("p", { role: "status" }, stale ? `Last known: ${text.toLowerCase()}` : text),
      h("p", { class: "muted" }, agreement),
    ),
    h(
      "dl",
      { class: "totals" },
      total("Connections/s", short(rates.connections)),
      total("Traffic", byteRate(bytes(rates))),
      total("Drops/s", short(drops(rates)), drops(rates) ? "bad" : null),
    ),
  ];
}

export function nodeSection(view) {
  const { nodes } = view.overview;
  const chosen = view.nodes.get(view.node);
  const shown = nodes.filter(
    (node, at) => view.allNodes || at < maxChips() || node.leader || node === chosen || trouble(node),
  );
  const ready = nodes.filter((node) => node.health === "ready");
  const more = h(
    "button",
    { class: "link", onclick: () => view.set({ allNodes: !view.allNodes }) },
    view.allNodes ? "Show fewer" : `Show all ${nodes.length}`,
  );
  const chips = shown.map((node) => chip(node, node === (chosen ?? nodes[0]), view));
  return [
    h(
      "div",
      { class: "heading" },
      h("h2", {}, "Nodes"),
      h("p", { class: "muted" }, `${ready.length} of ${nodes.length} ready`),
      nodes.length > maxChips() && more,
    ),
    h("div", { class: "chips", role: "toolbar", "aria-label": "Show the services of one node" }, chips),
    chosen && h("p", { class: "facts muted" }, h("b", {}, chosen.name), ` ${facts(chosen)}`),
    view.overview.addresses.length > 0 && h("ul", { class: "facts muted" }, view.overview.addresses.map(addressLine)),
    notes(view.overview),
  ];
}

function addressLine({ address, holder, standbys, job, moving_to, failures }) {
  const spare = standbys ? `${counted(standbys, "node")} on standby` : "no node on standby";
  const tone = holder && !failures ? (standbys ? null : "warn") : "bad";
  const text = holder ? `held by ${holder} · ${spare}` : "has no holder";
  const move = job && (moving_to ? `${job} is moving it to ${moving_to}` : `moved by ${job}`);
  const parts = [text, move, failures > 0 && `${counted(failures, "attempt")} failed`];
  return h("li", { key: address, class: tone }, h("b", {}, address), ` ${parts.filter(Boolean).join(" · ")}`);
}

function chip(node, tabStop, view) {
  const { word, tone = "" } = trouble(node) ?? {};
  const role = node.leader ? "leader" : node.role === "manager" && "manager";
  const words = [role, { drain: "drained", pause: "paused" }[node.availability], word].filter(Boolean).join(", ");
  const pressed = view.node === node.id;
  const attributes = {
    key: node.id,
    class: `chip ${tone}`,
    title: facts(node),
    tabindex: tabStop ? 0 : -1,
    "aria-pressed": pressed,
    onclick: () => view.set({ node: pressed ? null : node.id }),
  };
  return h(
    "button",
    attributes,
    dot(node.id, node.health === "down" ? "failed" : "ready"),
    node.name,
    words && h("small", {}, ` ${words}`),
  );
}

function facts({ role, address, datapath, version, encryption, behind }) {
  const all = [role, address, { ebpf: "eBPF", ipvs: "IPVS" }[datapath], version && `netd ${version}`];
  return [...all, encryption, behind && "lacks the newest change"].filter(Boolean).join(" · ");
}

function notes({ gaps }) {
  const lines = gaps.map((gap) => h("li", {}, sentence(gap)));
  return lines.length > 0 && h("ul", { class: "notes muted" }, lines);
}
