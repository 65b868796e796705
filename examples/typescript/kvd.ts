// The HTTP functions that the examples share. They read the server's URL from KVD_URL, and a token from KVD_TOKEN.

const BASE_URL = (process.env.KVD_URL ?? "http://127.0.0.1:7480").replace(/\/$/, "");

export class HttpError extends Error {
  readonly status: number;

  constructor(status: number, problem: string) {
    super(`${status} ${problem}`);
    this.status = status;
  }
}

/** Returns the path of a key on a route such as `keys` or `incr`. */
export function keyPath(route: string, key: string): string {
  return `/v1/${route}/${encodeURIComponent(key)}`;
}

/** Sends a request. Throws an HttpError with the server's explanation unless the request succeeds. */
export async function request(
  method: string,
  path: string,
  options: { query?: Record<string, string>; headers?: Record<string, string>; body?: string } = {},
): Promise<Response> {
  const url = new URL(BASE_URL + path);
  url.search = new URLSearchParams(options.query).toString();

  const headers = new Headers(options.headers);
  if (process.env.KVD_TOKEN) {
    headers.set("Authorization", `Bearer ${process.env.KVD_TOKEN}`);
  }

  const response = await fetch(url, { method, headers, body: options.body });
  if (!response.ok) {
    throw new HttpError(response.status, await response.text());
  }
  return response;
}

/** Returns whether `error` is a response with this status. */
export function hasStatus(error: unknown, status: number): boolean {
  return error instanceof HttpError && error.status === status;
}

export function exitWithUsage(usage: string): never {
  console.error(`usage: ${usage}`);
  process.exit(2);
}
