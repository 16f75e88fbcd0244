// Stores the token, and adds it to requests. A cookie would also be sent to the servers of other users on the same host.

const TOKEN_KEY = "reknit token"; // The key in sessionStorage, which is private to this tab.
const TIMEOUT = 30000; // Milliseconds.

export function saveToken(token) {
  sessionStorage.setItem(TOKEN_KEY, token);
}

/** Like `fetch`, but with a token, by default the saved one. Without a signal of its own, the request has a timeout. */
export function fetchWithToken(url, options = {}, token = sessionStorage.getItem(TOKEN_KEY)) {
  const headers = { ...options.headers, ...(token && { Authorization: `Bearer ${token}` }) };
  return fetch(url, { signal: AbortSignal.timeout(TIMEOUT), ...options, headers });
}

/** Return the token in the fragment of a URL that reknit has printed, or null. */
export function tokenOf(url) {
  return new URLSearchParams(url.split("#")[1]).get("token");
}

/** Move the token from the address bar to the storage. Return whether there was one. */
function takeFromAddress() {
  const token = tokenOf(location.href);
  if (!token) return false;
  saveToken(token);
  history.replaceState(null, "", location.pathname + location.search);
  return true;
}

takeFromAddress();
// A browser does not load the page again for a URL that differs only in its fragment.
addEventListener("hashchange", () => { if (takeFromAddress()) location.reload(); });
