// Keys beyond those that buttons have by themselves.

import { byId } from "./dom.js";

export function handleKey(event) {
  if (event.altKey || event.ctrlKey || event.metaKey) return;
  const next = nextFocus(event);
  if (!next) return;
  event.preventDefault();
  next.focus();
  if (event.key === "Escape") next.click();
}

function nextFocus({ key, target }) {
  if (target === byId("filter") && key === "ArrowDown") return document.querySelector(".opener");
  if (target.matches("input")) return null;
  if (key === "/") return byId("filter");
  if (key === "Escape") {
    return target.closest("tbody, #nodes")?.querySelector(".opener[aria-expanded=true], .chip[aria-pressed=true]");
  }
  if (target.matches(".opener")) return step(".opener", target, key, ["ArrowUp", "ArrowDown"]);
  if (target.matches(".chip")) return step(".chip", target, key, ["ArrowLeft", "ArrowRight"]);
  return null;
}

function step(selector, from, key, [back, forward]) {
  const all = [...document.querySelectorAll(selector)];
  const at = all.indexOf(from);
  return { [back]: all[at - 1], [forward]: all[at + 1], Home: all[0], End: all.at(-1) }[key];
}
