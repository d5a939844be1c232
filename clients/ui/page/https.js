// The public names, and the state of their certificates.

import { h } from "./dom.js";
import { sentence } from "./format.js";

const MAX_LINES = 8;

/** Those with a problem come first. */
export function httpsSection({ https = [] }) {
  if (https.length === 0) return null;
  const all = [...https].sort((a, b) => Boolean(b.problem) - Boolean(a.problem)).map(line);
  const folded = all.splice(MAX_LINES);
  const rest = h("details", {}, h("summary", {}, `${folded.length} more`), h("ul", {}, folded));
  return [
    h("div", { class: "heading" }, h("h2", {}, "HTTPS")),
    h("div", { class: "notes" }, h("ul", {}, all), folded.length > 0 && rest),
  ];
}

function line({ name, service, port, served, expires_at, problem }) {
  const tone = served ? "warn" : "bad";
  const state = served ? `Its certificate ends on ${new Date(expires_at * 1000).toLocaleDateString()}.` : "Pending.";
  return h(
    "li",
    { key: name, class: problem ? tone : null },
    h("b", {}, name),
    ` leads to ${service}:${port}. ${problem ? sentence(problem) : state}`,
  );
}
