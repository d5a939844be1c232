// The list of problems: each cause once, with its remedies and with what waits for it.

import { h } from "./dom.js";

/** Further problems fold away, so that an outage does not push the services off the screen. */
const MAX_PROBLEMS = 3;
/** So do further consequences of one cause. */
const MAX_CONSEQUENCES = 8;

export function problemSection({ problems }) {
  if (problems.length === 0) return null;
  const weight = ({ is_error, consequences }) => is_error + (consequences.length > 0);
  const worstFirst = problems.toSorted((a, b) => weight(b) - weight(a));
  return h("div", { class: "problems" }, folded(worstFirst.map(entry), MAX_PROBLEMS));
}

function entry({ message, remedies, is_error, nodes, consequences }) {
  const where = nodes && `${nodes}: `;
  const waiting = consequences.map((text) => h("li", {}, text));
  return h(
    "li",
    { class: `cause ${is_error ? "error" : "warning"}` },
    h("p", { class: is_error ? "bad" : "warn" }, h("b", {}, where, message)),
    remedies.map((remedy) => h("p", {}, remedyText(remedy))),
    waiting.length > 0 && h("div", { class: "consequences muted" }, folded(waiting, MAX_CONSEQUENCES)),
  );
}

/** Sets a command apart, so that it can be copied. */
export function remedyText({ text, is_command }) {
  return is_command ? ["Try: ", h("code", {}, text)] : `Hint: ${text}`;
}

/** Lists the first items, and the others behind a summary that opens. */
function folded(items, limit) {
  const rest = items.slice(limit);
  return [
    h("ul", {}, items.slice(0, limit)),
    rest.length > 0 && h("details", {}, h("summary", {}, `${rest.length} more`), h("ul", {}, rest)),
  ];
}
