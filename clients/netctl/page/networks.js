// How full the networks are.

import { h } from "./dom.js";

const MAX_LINES = 5;

/** The fullest come first. */
export function networkSection({ networks = [] }) {
  if (networks.length === 0) return null;
  const all = [...networks].sort((a, b) => b.used / b.capacity - a.used / a.capacity).map(line);
  const folded = all.splice(MAX_LINES);
  const rest = h("details", {}, h("summary", {}, `${folded.length} more`), h("ul", {}, folded));
  return [
    h("div", { class: "heading" }, h("h2", {}, "Networks")),
    h("div", { class: "notes" }, h("ul", {}, all), folded.length > 0 && rest),
  ];
}

function line({ name, used, capacity, nearly_full }) {
  const tone = used === capacity ? "bad" : "warn";
  return h(
    "li",
    { key: name, class: nearly_full ? tone : null },
    h("b", {}, name),
    `: ${used.toLocaleString("en")} of ${capacity.toLocaleString("en")} addresses in use`,
    nearly_full && [". Try: ", h("code", {}, `netctl network update ${name} --subnet-add CIDR`)],
  );
}
