// Requests to `netctl ui`. Each gives `{ body }`, `{ refusal }` for a missing or wrong token, or `{ failure }`.

const KEY = "netd-key";
const RETRY_MS = 1000;
/** Longer than the server waits for netd. */
const TIMEOUT_MS = 25_000;

async function request(method, path, token) {
  try {
    // `fetch` throws at characters that no header may hold. No valid token has them.
    const headers = { authorization: `Bearer ${token.replace(/[^!-~]/g, "?")}` };
    const response = await fetch(path, { method, headers, signal: AbortSignal.timeout(TIMEOUT_MS) });
    const body = await response.json();
    if (response.ok) return { body };
    return response.status === 401 ? { refusal: body } : { failure: body };
  } catch {
    return { failure: { message: "cannot reach netctl ui, which serves this page" } };
  }
}

/** Exchanges a token for this tab's key. Returns the error, if any. */
export async function signIn(token) {
  const { body, refusal, failure } = await request("POST", "session", token);
  if (body) sessionStorage.setItem(KEY, body.key);
  return refusal ?? failure;
}

/** Yields each reading or failure, and ends after a refusal. Asks nothing while the tab is hidden. */
export async function* readings() {
  let path = "overview";
  for (;;) {
    while (document.hidden) {
      await new Promise((resolve) => document.addEventListener("visibilitychange", resolve, { once: true }));
      path = "overview";
    }
    const answer = await request("GET", path, sessionStorage.getItem(KEY) ?? "");
    yield answer;
    if (answer.refusal) return;
    if (answer.failure) await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
    path = "overview?next";
  }
}
