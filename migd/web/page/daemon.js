// Talks to the daemon: the login, requests, and the stream of events.

const TOKEN = "token";
const AGAIN_MS = 2000;
/** The daemon sends a view every few seconds. A stream that is silent for this long is broken. */
const SILENCE_MS = 20000;

function headers() {
  const token = localStorage.getItem(TOKEN);
  return { "Content-Type": "application/json", ...(token && { Authorization: `Bearer ${token}` }) };
}

/** Returns the answer. An error has what failed, why, and what to do next in its message. */
async function post(path, body) {
  const response = await fetch(path, { method: "POST", headers: headers(), body: JSON.stringify(body) }).catch(() => {
    throw new Error("The daemon does not answer. Try again when the page is live.");
  });
  const answer = await response.json();
  if (answer.response === "error") throw new Error(`${answer.what}: ${answer.why} (${answer.next})`);
  return answer;
}

export const request = (body) => post("api/request", body);

/** Asks the home of a process about it. */
export const about = (process, ask) =>
  request({ request: "at", node: process.home, ask: { what: String(process.pid), ...ask } });

/** Cancels, holds or releases tasks of the batch queue. */
export const changeJob = (action, target) => post("api/queue", { action, target });

/** Logs in if the address is a link of `mosctl web`, and removes its code from the browser's history. */
export async function logIn() {
  const code = new URLSearchParams(location.hash.slice(1)).get("login");
  if (!code) return;
  history.replaceState(null, "", location.pathname);
  localStorage.setItem(TOKEN, (await post("api/login", { code })).token);
}

export async function logOut() {
  await post("api/logout", {}).finally(() => localStorage.removeItem(TOKEN));
}

/** Reads server-sent events. `EventSource` cannot do that here, as it sends no `Authorization`. */
async function read(response, heard) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (let part = await reader.read(); !part.done; part = await reader.read()) {
    const events = (rest + part.value).split("\n\n");
    rest = events.pop();
    for (const event of events) {
      const [name, data] = event.split("\n");
      heard(name.slice("event: ".length), JSON.parse(data.slice("data: ".length)));
    }
  }
}

let stream = new AbortController();

/** Ends the present stream and begins another, with a handler for each kind of event, and for `lost` and `locked`. */
export async function follow(handlers) {
  stream.abort();
  const own = (stream = new AbortController());
  // A page that nobody sees costs the cluster nothing.
  while (!own.signal.aborted && !document.hidden) {
    const silent = new AbortController();
    let timer = setTimeout(() => silent.abort(), SILENCE_MS);
    try {
      const signal = AbortSignal.any([own.signal, silent.signal]);
      const response = await fetch("api/stream", { headers: headers(), signal });
      if (response.status === 401) {
        if (!localStorage.getItem(TOKEN)) return handlers.locked();
        // The login has ended. A visitor may still be allowed to look.
        localStorage.removeItem(TOKEN);
        continue;
      }
      if (response.ok) {
        await read(response, (name, data) => {
          clearTimeout(timer);
          timer = setTimeout(() => silent.abort(), SILENCE_MS);
          handlers[name]?.(data);
        });
      }
    } catch (error) {
      if (!isAbort(error) && !isNetwork(error)) console.error(error);
    } finally {
      clearTimeout(timer);
    }
    if (own.signal.aborted) return;
    handlers.lost();
    await new Promise((go) => setTimeout(go, AGAIN_MS));
  }
}

const isAbort = (error) => error.name === "AbortError";
const isNetwork = (error) => /network|fetch|load failed|input stream/i.test(error.message);
