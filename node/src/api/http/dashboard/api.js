// API client for the node that served the page. The token is stored for this tab only.

const KEY = "flotilla-token";
const RETRY_MS = 1000;
/** How long the node may be silent before the connection counts as lost. It sends traffic statistics every 5 s. */
const IDLE_TIMEOUT_MS = 12_000;

export const token = {
  get: () => sessionStorage.getItem(KEY),
  set: (text) => sessionStorage.setItem(KEY, text.trim()),
  forget: () => sessionStorage.removeItem(KEY),
};

/** An error response from the node. */
export class ApiError extends Error {
  constructor(status, problem) {
    super(problem.message || `the node responded with status ${status}`);
    this.status = status;
    this.code = problem.code ?? "";
    this.help = problem.help ?? "";
  }

  /** Whether the request failed for lack of a valid token, or of a session whose user has a role. */
  get needsToken() {
    return this.status === 401 || ["E0610", "E0608", "E0707"].includes(this.code);
  }
}

async function send(method, path, options) {
  const headers = { ...options.headers };
  if (token.get()) headers.authorization = `Bearer ${token.get()}`;
  // The URL is relative to the page, which a proxy may serve under a path prefix.
  const response = await fetch(`.${path}`, { method, cache: "no-store", ...options, headers });
  if (!response.ok) throw new ApiError(response.status, await response.json().catch(() => ({})));
  return response;
}

export async function request(method, path, body) {
  const options = body === undefined ? {} : { body: JSON.stringify(body), headers: { "content-type": "application/json" } };
  return (await send(method, path, { ...options, signal: method === "GET" ? AbortSignal.timeout(IDLE_TIMEOUT_MS) : null })).json();
}

/** Exchanges the one-time code of a link from `flotilla dashboard` for a token. */
export async function redeem(code) {
  token.set((await (await send("POST", "/dashboard/sign-in", { body: code })).json()).token);
}

/** Active subscriptions by unique key. All share one connection, because browsers limit connections per origin. */
const subscriptions = new Map();
let lastKey = 0;
let connection = new AbortController();
let disconnectListener = () => {};

/** Registers `listener(error)`, which is called whenever the connection fails. */
export function onDisconnect(listener) {
  disconnectListener = listener;
}

/** Calls `onMessage(value, problem)` for each message of `path` until `signal` aborts. Resumes after a reconnect. */
export function subscribe(path, signal, onMessage) {
  const key = `${path}#${++lastKey}`;
  subscriptions.set(key, { onMessage, cursor: "" });
  signal?.addEventListener("abort", () => subscriptions.delete(key) && connect());
  connect();
}

document.addEventListener("visibilitychange", connect);

/** Reconnects with the current subscriptions. A hidden tab holds no connection, because all tabs together get only six. */
function connect() {
  connection.abort();
  connection = new AbortController();
  const { signal } = connection;
  // Subscriptions that are added in the same tick share one request.
  queueMicrotask(() => !signal.aborted && !document.hidden && subscriptions.size && listen(signal));
}

async function listen(signal) {
  const all = [...subscriptions];
  const query = all.map(([key]) => `of=${encodeURIComponent(key)}`).join("&");
  while (!signal.aborted) {
    const attempt = new AbortController();
    signal.addEventListener("abort", () => attempt.abort(), { signal: attempt.signal });
    let idleTimer = 0;
    const restartIdleTimer = () => {
      clearTimeout(idleTimer);
      idleTimer = setTimeout(() => attempt.abort(), IDLE_TIMEOUT_MS);
    };
    try {
      restartIdleTimer();
      const cursors = all.map(([, { cursor }], index) => cursor && `${index}:${cursor}`).filter(Boolean);
      const headers = { accept: "text/event-stream" };
      if (cursors.length) headers["last-event-id"] = cursors.join(",");
      const response = await send("GET", `/v1/watch?${query}`, { headers, signal: attempt.signal });
      for await (const { id, data } of parseEvents(response.body)) {
        restartIdleTimer();
        for (const part of id.split(",").filter(Boolean)) {
          const [index, cursor] = part.split(":");
          all[index][1].cursor = cursor;
        }
        const { of, value, problem } = JSON.parse(data);
        if (value || problem) subscriptions.get(of)?.onMessage(value, problem);
      }
    } catch (error) {
      if (signal.aborted) return;
      disconnectListener(error);
      if (error instanceof ApiError && error.needsToken) return;
    } finally {
      clearTimeout(idleTimer);
      attempt.abort();
    }
    await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
  }
}

/** Parses server-sent events (HTML standard). `EventSource` cannot send an Authorization header. */
async function* parseEvents(body) {
  const reader = body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (;;) {
    const { done, value } = await reader.read();
    if (done) return;
    rest += value;
    const events = rest.split("\n\n");
    rest = events.pop();
    for (const text of events) {
      const event = { id: "", data: "" };
      for (const line of text.split("\n")) {
        const [, name, fieldValue] = /^(\w+): ?(.*)$/s.exec(line) ?? [];
        if (name === "data") event.data += fieldValue;
        else if (name === "id") event.id = fieldValue;
      }
      if (event.data) yield event;
    }
  }
}
