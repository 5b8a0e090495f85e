// Polls /kevlar/status and /kevlar/history once a second, and stores the responses.

const INTERVAL = 1000;
const HIDDEN_INTERVAL = 10000;
const TIMEOUT = 5000;

class KeyRequiredError extends Error {}

export class Server {
  status = null;
  // the rows of /kevlar/history, by their second
  seconds = new Map();
  history = null;
  // when the server became unreachable, by this browser's clock, or null; and the error
  silentSince = null;
  problem = "";
  // Polling pauses while this is true, because the server would refuse requests without the right API key.
  waitsForKey = false;
  #key = "";
  #wake = null;

  // `changed` is called after each poll. `onKeyRequired(refused)` is called when the server needs a key. `refused` is true
  // if the server rejected the key that was sent.
  constructor(changed, onKeyRequired) {
    this.changed = changed;
    this.onKeyRequired = onKeyRequired;
  }

  // The key is kept in the dashboard's memory only, not in the browser's storage.
  useKey(key) {
    this.#key = key;
    this.#wake?.();
  }

  async run() {
    document.addEventListener("visibilitychange", () => document.hidden || this.#wake?.());
    for (;;) {
      try {
        await this.#poll();
        this.silentSince = null;
        this.problem = "";
      } catch (error) {
        if (error instanceof KeyRequiredError) {
          this.waitsForKey = true;
          this.onKeyRequired(this.#key !== "");
          await new Promise((resolve) => { this.#wake = resolve; });
          this.waitsForKey = false;
          continue;
        }
        this.silentSince ??= Date.now();
        this.problem = error.name === "TimeoutError" ? `no response within ${TIMEOUT / 1000} s` : error.message;
      }
      this.changed();
      const pause = document.hidden ? HIDDEN_INTERVAL : INTERVAL;
      await new Promise((resolve) => { this.#wake = resolve; setTimeout(resolve, pause); });
    }
  }

  async #poll() {
    const status = await this.#get("status");
    const last = Math.max(-1, ...this.seconds.keys());
    const history = await this.#get(`history?instance=${this.history?.instance ?? ""}&after=${last}`);
    if (history.instance !== this.history?.instance) this.seconds.clear();
    for (const row of history.seconds) this.seconds.set(row[0], row);
    for (const second of this.seconds.keys()) {
      if (second < history.now - history.window_s) this.seconds.delete(second);
    }
    this.status = status;
    this.history = history;
  }

  async #get(path) {
    const headers = this.#key ? { Authorization: `Bearer ${this.#key}` } : {};
    const options = { headers, cache: "no-store", credentials: "omit", signal: AbortSignal.timeout(TIMEOUT) };
    const response = await fetch(path, options);
    if (response.status === 401 || response.status === 403) throw new KeyRequiredError();
    if (!response.ok) throw new Error(`${path.split("?")[0]} returned HTTP ${response.status}`);
    return await response.json();
  }

  // The server's wall-clock time (ms) at a second of its history, which counts from an arbitrary moment.
  wall(second) {
    return Date.parse(this.history.at) + (second - this.history.now) * 1000;
  }

  now() {
    return Date.parse(this.history.at);
  }
}
