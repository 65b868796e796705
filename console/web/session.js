// Tracks whether the server responds, its health and what the token allows, and asks for a token when the server requires one.

import { Access } from "./lib/access.js";
import { apiEvents, getToken, hasStatus, nullFor, requestJson, setToken } from "./lib/api.js";
import { useAction, useListener, useRequest } from "./lib/hooks.js";
import { html, useLayoutEffect, useMemo, useRef, useState } from "./lib/preact.js";
import { Outcome, withFields } from "./lib/widgets.js";

const HEARTBEAT_MS = 3000;
const HEARTBEAT_TIMEOUT_MS = 10_000;
const PERMISSIONS_MS = 30_000;

/** The browser's clock can gain this much on the server's between two heartbeats. */
const DRIFT_MS = 100;

export function useSession() {
  const [needsToken, setNeedsToken] = useState(false);
  useListener(apiEvents, "unauthenticated", () => setNeedsToken(true));
  const lastResponse = useRef(Date.now());
  const server = useRef({ restarts: 0, uptime: 0, heardAt: Infinity }).current;

  /** @type {{ data?: Api.Info, error?: Error }} */
  const info = useRequest(
    async (signal) => {
      if (needsToken) return undefined;
      const leastUptime = server.uptime + Math.floor((performance.now() - server.heardAt - DRIFT_MS) / 1000);
      const data = await requestJson("info", { signal: AbortSignal.any([signal, AbortSignal.timeout(HEARTBEAT_TIMEOUT_MS)]) });

      if (data.uptime_s < leastUptime) server.restarts++;
      server.uptime = data.uptime_s;
      server.heardAt = performance.now();
      lastResponse.current = Date.now();
      return data;
    },
    [needsToken],
    HEARTBEAT_MS,
  );

  /** @type {{ data?: Api.Health, error?: Error }} */
  const report = useRequest(
    async (signal) => (needsToken ? undefined : requestJson("health", { signal })),
    [needsToken],
    HEARTBEAT_MS,
  );

  // In a cluster, this route needs a leader. The views that show statistics must work without one.
  const whoami = useRequest(
    async (signal) => (needsToken ? undefined : requestJson("whoami", { signal })),
    [needsToken],
    PERMISSIONS_MS,
  );
  useLayoutEffect(() => void (server.restarts && whoami.reload()), [server.restarts]);
  const access = useMemo(() => new Access(whoami.data), [JSON.stringify(whoami.data)]);

  const error = info.error ?? report.error ?? (whoami.data ? undefined : whoami.error);
  const unreachableSince = hasStatus(error, 0) ? lastResponse.current : undefined;
  const health = info.error || report.error ? undefined : report.data;
  const onSignIn = () => setNeedsToken(false);
  return { needsToken, health, onSignIn, info: info.data, access, restarts: server.restarts, error, unreachableSince };
}

/** Reloading the page also drops all data that was read with the token. */
export function signOut() {
  setToken(null);
  location.reload();
}

/** @param {{ onSignIn: () => void }} props */
export function SignIn({ onSignIn }) {
  const action = useAction();
  const input = /** @type {Ref<HTMLInputElement>} */ (useRef(null));
  const [hadToken] = useState(() => Boolean(getToken()));
  useLayoutEffect(() => {
    setToken(null);
    input.current?.focus();
  }, []);

  /** @param {string} token */
  async function signIn(token) {
    const isValid =
      /^[!-~]+$/.test(token) &&
      (await requestJson("info", { headers: { Authorization: `Bearer ${token}` } }).catch(nullFor(401)));
    if (!isValid) throw new Error("The server does not accept this token.");
    setToken(token);
    onSignIn();
  }
  return html`
    <main class="centered">
      <form class="card" onSubmit=${withFields(({ token }) => action.run(() => signIn(token.trim())))}>
        <h1>Sign in</h1>
        <p>${hadToken ? "Your token has expired or was revoked." : "This server requires a token."}</p>
        <label>Token<input ref=${input} name="token" type="password" autocomplete="off" required /></label>
        ${
          !isSecureContext &&
          html`<p class="bad">This connection is not encrypted, so others on the network can read the token.</p>`
        }
        <${Outcome} action=${action} />
        <button class="primary">Sign in</button>
        <p class="quiet">
          The token stays in this tab until you close it. To create one, run <code>kvd token create</code> on the server.
        </p>
      </form>
    </main>`;
}
