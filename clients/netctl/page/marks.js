// Dots, bars and sparklines. Each repeats what a text nearby says, so screen readers skip them.

import { h } from "./dom.js";

/** The classes `node-0` and so on in base.css. */
const COLOURS = 8;
/** Readings in a full history. */
const HISTORY = 30;

export const colour = (node) => `node-${(node - 1) % COLOURS}`;

/** The colour tells the node and the shape tells the state. */
export function dot(node, state = "ready", { title, faded } = {}) {
  return h("i", { class: `dot ${state} ${colour(node)}${faded ? " faded" : ""}`, title, "aria-hidden": true });
}

export function shareBar(node, part, whole) {
  const width = `${whole ? Math.round((100 * part) / whole) : 0}%`;
  return h("svg", { class: `share ${colour(node)}`, "aria-hidden": true }, h("rect", { width, height: "100%" }));
}

/** Scaled from 0 to its own peak, with the newest reading at the right edge. */
export function sparkline(history) {
  const peak = Math.max(0, ...history);
  if (!peak) return null;
  const start = HISTORY - history.length + 1;
  const line = `M${history.map((n, at) => `${start + at} ${(1 - n / peak).toFixed(2)}`).join("L")}`;
  return h(
    "svg",
    { class: "sparkline", viewBox: `0 0 ${HISTORY} 1`, preserveAspectRatio: "none", "aria-hidden": true },
    h("path", { class: "area", d: `${line}V1H${start}Z` }),
    h("path", { class: "line", d: line }),
  );
}

/** The first `limit` backends, in their order. Those that are out or on `node` are left out last. */
export function notable(backends, limit, node) {
  const rank = (backend) => ["ready", "waiting", "failed"].indexOf(backend.state) + (backend.node === node ? 3 : 0);
  const kept = new Set([...backends].sort((a, b) => rank(b) - rank(a)).slice(0, limit));
  return backends.filter((backend) => kept.has(backend));
}
