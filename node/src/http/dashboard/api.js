// Talks to the node that served the page. A token is kept by this tab alone.

const KEY = "flotilla-token";
const RETRY_MS = 1000;

export const token = {
  get: () => sessionStorage.getItem(KEY),
  set: (text) => sessionStorage.setItem(KEY, text.trim()),
  forget: () => sessionStorage.removeItem(KEY),
};

/** The node has answered, and said no. */
export class Refused extends Error {
  constructor(status, problem) {
    super(problem.message || `the node answered with status ${status}`);
    this.status = status;
    this.code = problem.code ?? "";
    this.help = problem.help ?? "";
  }

  /** Whether another token would help. */
  get asksWho() {
    return this.status === 401 || this.code === "E0610" || this.code === "E0608";
  }
}

async function send(verb, path, more) {
  const headers = { ...more.headers };
  if (token.get()) headers.authorization = `Bearer ${token.get()}`;
  const answer = await fetch(path, { method: verb, cache: "no-store", ...more, headers });
  if (!answer.ok) throw new Refused(answer.status, await answer.json().catch(() => ({})));
  return answer;
}

export async function ask(verb, path, body) {
  const more = body === undefined ? {} : { body: JSON.stringify(body), headers: { "content-type": "application/json" } };
  return (await send(verb, path, more)).json();
}

/** What is followed, by marks that make each path unique. One connection has it all, because browsers have few. */
const followed = new Map();
let marks = 0;
let connection = new AbortController();
let lose = () => {};

/** `listener(error)` is called whenever the connection breaks. */
export function whenLost(listener) {
  lose = listener;
}

/** Calls `heard(value, problem)` for each message of a path until `signal` fires, and goes on where it was after a break. */
export function follow(path, signal, heard) {
  const mark = `${path}#${++marks}`;
  followed.set(mark, { heard, place: "" });
  signal?.addEventListener("abort", () => followed.delete(mark) && connect());
  connect();
}

/** Anew, with what is followed now. */
function connect() {
  connection.abort();
  connection = new AbortController();
  const { signal } = connection;
  // Those that are followed in the same moment share the beginning.
  queueMicrotask(() => !signal.aborted && followed.size && listen(signal));
}

async function listen(signal) {
  const all = [...followed];
  const query = all.map(([mark]) => `of=${encodeURIComponent(mark)}`).join("&");
  while (!signal.aborted) {
    try {
      const places = all.map(([, { place }], number) => place && `${number}:${place}`).filter(Boolean);
      const headers = { accept: "text/event-stream" };
      if (places.length) headers["last-event-id"] = places.join(",");
      const answer = await send("GET", `/v1/watch?${query}`, { headers, signal });
      for await (const { id, data } of eventsOf(answer.body)) {
        for (const part of id.split(",").filter(Boolean)) {
          const [number, place] = part.split(":");
          all[number][1].place = place;
        }
        const { of, value, problem } = JSON.parse(data);
        if (value || problem) followed.get(of)?.heard(value, problem);
      }
    } catch (error) {
      if (signal.aborted) return;
      lose(error);
      if (error instanceof Refused && error.asksWho) return;
    }
    await new Promise((done) => setTimeout(done, RETRY_MS));
  }
}

/** Server-sent events, as the HTML standard has them. The browser's own reader cannot send a token. */
async function* eventsOf(body) {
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
        const [, name, said] = /^(\w+): ?(.*)$/.exec(line) ?? [];
        if (name === "data") event.data += said;
        else if (name === "id") event.id = said;
      }
      if (event.data) yield event;
    }
  }
}
