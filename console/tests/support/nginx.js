// Runs nginx on loopback with the configuration from the manual.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { connect, createServer } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";

import { eventually, listen } from "./server.js";

const manual = readFileSync(new URL("../../../docs/reverse-proxy.md", import.meta.url), "utf8");
const SITE = /```nginx\n([^]*?)```/.exec(manual)?.[1] ?? assert.fail("the manual has no nginx configuration");

/**
 * Starts nginx in front of `server`, and returns its port.
 * @param {import("./server.js").Scope} scope
 * @param {import("./server.js").Server} server
 * @param {string} host The value that nginx sends in the Host header.
 * @param {string} directives Further directives for the `http` block.
 */
export async function startNginx(scope, server, host = "$http_host", directives = "") {
  const dir = mkdtempSync(join(tmpdir(), "kvd-nginx-"));
  const socket = join(dir, "nginx.sock");
  const site = SITE.replace("127.0.0.1:7480", server.address)
    .replace("listen 8080", `listen unix:${socket}`)
    .replace("Host $http_host", `Host ${host}`);
  const tempPaths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map((name) => `${name}_temp_path ${name};`);
  const http = [...tempPaths, directives, site];
  writeFileSync(
    join(dir, "nginx.conf"),
    `daemon off; master_process off; pid nginx.pid; events {} http { access_log off; ${http.join(" ")} }`,
  );

  const nginx = spawn("nginx", ["-p", dir, "-c", "nginx.conf", "-e", "stderr"], {
    env: { PATH: `${process.env.PATH}:/usr/sbin` },
    stdio: ["ignore", "ignore", "inherit"],
  });
  scope.after(async () => {
    if (nginx.kill("SIGKILL")) await once(nginx, "exit");
    rmSync(dir, { recursive: true });
  });
  await once(nginx, "spawn");
  await eventually(async () => {
    const probe = connect(socket);
    await once(probe, "connect");
    probe.destroy();
  });

  // nginx cannot choose a free port itself, so this listener relays the connections to its socket.
  const relay = createServer((client) => {
    const upstream = connect(socket);
    client.on("error", () => upstream.destroy());
    upstream.on("error", () => client.destroy());
    client.pipe(upstream).pipe(client);
  });
  scope.after(() => relay.close());
  return listen(relay);
}
