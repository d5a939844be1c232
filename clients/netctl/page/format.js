// Figures and words.

function scaled(n) {
  const prefixes = ["", "k", "M", "G", "T"];
  for (; n >= 999.5 && prefixes.length > 1; n /= 1000) prefixes.shift();
  return [n.toFixed(n > 0 && n < 9.95 ? 1 : 0), prefixes[0]];
}

export const short = (n) => scaled(n).join("");
export const byteRate = (n) => `${scaled(n).join("\u00a0")}B/s`;
export const counted = (n, noun) => `${n} ${noun}${n === 1 ? "" : "s"}`;
export const sentence = (text) => `${text.charAt(0).toUpperCase()}${text.slice(1)}.`;

export const filterWords = (filter) => filter.toLowerCase().split(/\s+/).filter(Boolean);

export const bytes = (rates) => rates.bytes_in + rates.bytes_out;
export const drops = (rates) => Object.values(rates.drops).reduce((sum, n) => sum + n, 0);

export function dropReasons(rates) {
  const reasons = Object.entries(rates.drops).sort((a, b) => b[1] - a[1]);
  return reasons.map(([reason, n]) => `${reason.replaceAll("_", " ")} ${short(n)}/s`).join(", ");
}

export function age(ms) {
  const seconds = Math.floor(ms / 1000);
  if (seconds < 120) return `${seconds} s`;
  return seconds < 7200 ? `${Math.floor(seconds / 60)} min` : `${Math.floor(seconds / 3600)} h`;
}

export function latency(microseconds) {
  const ms = microseconds / 1000;
  return ms < 999.5 ? `${ms.toFixed(ms < 9.95 ? 1 : 0)}\u00a0ms` : `${(ms / 1000).toFixed(1)}\u00a0s`;
}
