// Sends requests to the REST API with the user's token. The token is kept in sessionStorage until the tab closes.

/** The server's root, which is below the origin if a reverse proxy serves kvd under a sub-path. */
export const ROOT = new URL("..", location.href);

/** The server's URL for kvcli, which needs the port. */
export const SERVER_URL =
  ROOT.origin + (ROOT.port ? "" : ROOT.protocol === "https:" ? ":443" : ":80") + ROOT.pathname.slice(0, -1);

// One origin can have several servers, and each must get only its own token.
const TOKEN = `kvd-token:${ROOT.pathname}`;

/** A longer key or query is sent in a header, because the length of a URL is limited. */
export const URL_PART_MAX = 8000;

/** Dispatches "unauthenticated" when the server rejects the current token, or requires one. */
export const apiEvents = new EventTarget();

export const getToken = () => sessionStorage.getItem(TOKEN);

/** @param {string | null} token */
export const setToken = (token) => (token ? sessionStorage.setItem(TOKEN, token) : sessionStorage.removeItem(TOKEN));

/** An error response. The status is 0 if the server did not respond. */
export class ApiError extends Error {
  /**
   * @param {number} status
   * @param {string} detail
   * @param {{ code?: string, items_done?: number }} problem `items_done` counts the items that a failed import completed.
   */
  constructor(status, detail, { code, items_done } = {}) {
    super(detail.charAt(0).toUpperCase() + detail.slice(1));
    this.status = status;
    this.code = code;
    this.itemsDone = items_done;
  }
}

/**
 * @param {unknown} error
 * @param {number[]} statuses
 */
export const hasStatus = (error, ...statuses) => error instanceof ApiError && statuses.includes(error.status);

/**
 * Returns a `catch` handler that turns one status into null.
 * @param {number} status
 */
export const nullFor = (status) => (/** @type {unknown} */ error) => {
  if (hasStatus(error, status)) return null;
  throw error;
};

/** @typedef {RequestInit & { query?: Record<string, string | number | undefined> }} Options */

/**
 * Returns a successful response, or throws an ApiError.
 * @param {string} path
 * @param {Options} options
 */
export async function request(path, { query = {}, ...init } = {}) {
  const headers = new Headers(init.headers);
  const token = getToken();
  if (token) headers.set("Authorization", `Bearer ${token}`);
  let search = Object.entries(query)
    .flatMap(([name, value]) => (value === undefined || value === "" ? [] : `${name}=${encodeURIComponent(value)}`))
    .join("&");
  if (search.length > URL_PART_MAX) {
    headers.set("Kvd-Query", search);
    search = "query=header";
  }
  // "no-store" keeps values out of the browser's disk cache.
  const response = await fetch(`../v1/${path}${search && "?"}${search}`, { ...init, headers, cache: "no-store" }).catch(() => {
    throw new ApiError(0, `The server did not respond.${init.method ? " The change may or may not have been applied." : ""}`);
  });
  if (response.ok) return response;
  if (response.status === 401 && token === getToken()) apiEvents.dispatchEvent(new Event("unauthenticated"));
  const hasProblem = init.method !== "HEAD" && response.headers.get("Content-Type")?.includes("json");
  const problem = hasProblem ? await response.json() : {};
  throw new ApiError(response.status, problem.detail ?? `The server responded with status ${response.status}.`, problem);
}

/**
 * @param {string} path
 * @param {Options} [options]
 */
export async function requestJson(path, options) {
  const response = await request(path, options);
  const text = await response.text().catch(() => {
    throw new ApiError(0, "The server did not complete its response.");
  });
  return JSON.parse(text);
}

/**
 * Saves data as a file. The type prevents the browser from displaying it.
 * @param {BlobPart[]} parts
 * @param {string} name
 */
export function saveFile(parts, name) {
  const href = URL.createObjectURL(new Blob(parts, { type: "application/octet-stream" }));
  Object.assign(document.createElement("a"), { href, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(href), 10_000);
}
