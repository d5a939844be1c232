// Who talks to whom: clients on the left, servers on the right, and a wire for each pair.

import { h, spoken } from "./dom.js";

const STATES = { allowed: "allowed by a rule", unruled: "passes without a rule", denied: "denied" };
/** Keeps the wires of one pair apart, in rows. */
const OFFSETS = { allowed: 0.35, unruled: 0.5, denied: 0.65 };

export function policySection({ policy }) {
  if (!policy) return null;
  const { edges, left_out, incomplete } = policy;
  const lacking = edges.filter(({ state }) => state !== "allowed");
  const allowed = edges.filter(({ state }) => state === "allowed");
  return [
    h("div", { class: "heading" }, h("h2", {}, "Who talks to whom")),
    edges.length > 0 && drawing(edges),
    h(
      "div",
      { class: "notes" },
      edges.length === 0 && h("p", {}, "No connection has been counted yet."),
      h("ul", {}, lacking.map(line)),
      allowed.length > 0 &&
        h("details", {}, h("summary", {}, `${allowed.length} allowed`), h("ul", {}, allowed.map(line))),
      left_out > 0 && h("p", {}, `${left_out} more are not shown.`),
      incomplete && h("p", { class: "warn" }, "Some traffic is missing."),
      (lacking.length > 0 || incomplete) && h("p", {}, h("code", {}, "netctl policy learn"), " says more."),
    ),
  ];
}

/** The lists below it say the same, so screen readers skip it. */
function drawing(edges) {
  const [clients, servers] = ["from", "to"].map((end) => [...new Set(edges.map((edge) => edge[end]))].sort());
  const wire = ({ from, to, state }) => {
    const [start, end] = [clients.indexOf(from), servers.indexOf(to)].map((row) => row + OFFSETS[state]);
    return h("path", { class: state, d: `M0 ${start}C.5 ${start} .5 ${end} 1 ${end}` });
  };
  const rows = Math.max(clients.length, servers.length);
  // Both columns get all rows, so that a long name, which wraps, keeps the boxes level with the wires.
  const boxes = (names) =>
    Array.from({ length: rows }, (_, row) => (names[row] ? h("div", { key: names[row] }, names[row]) : h("span", {})));
  const viewBox = `0 0 1 ${rows}`;
  const sample = ([state, text]) =>
    h("span", {}, h("svg", { viewBox: "0 0 28 8" }, h("path", { class: state, d: "M0 4H28" })), text);
  return h(
    "div",
    { class: "talk", "aria-hidden": true },
    ["Clients", "", "Servers"].map((title) => h("small", {}, title)),
    h("div", { class: "talk-ends" }, boxes(clients)),
    h("div", { class: "talk-wires" }, h("svg", { viewBox, preserveAspectRatio: "none" }, edges.map(wire).reverse())),
    h("div", { class: "talk-ends" }, boxes(servers)),
    h("small", { class: "talk-key" }, Object.entries(STATES).map(sample)),
  );
}

function line({ from, to, ports, state }) {
  const tone = { denied: "bad", unruled: "warn" }[state];
  const pair = h("b", {}, from, h("span", { "aria-hidden": true }, " → "), spoken(" to "), to);
  return h("li", { key: `${from} ${to} ${state}`, class: tone }, pair, ` on ${ports}: ${STATES[state]}`);
}
