// Prints the settings under a key prefix as JSON, at the start and after every change.

import { setTimeout as sleep } from "node:timers/promises";
import { EventSourceParserStream } from "eventsource-parser/stream";
import { HttpError, exitWithUsage, request } from "./kvd.ts";

/** An item of an export, or an event of a watch. */
interface Item {
  op?: string;
  key?: string;
  value?: string;
}

interface Commit {
  revision: number;
  partition?: number;
  events: Item[];
}

interface Snapshot {
  /** The text values, by the rest of their keys after the prefix. */
  settings: Map<string, string>;
  /** The revision of each partition. */
  revisions: number[];
}

function apply(settings: Map<string, string>, prefix: string, { key, value }: Item): void {
  if (key !== undefined && value !== undefined) {
    settings.set(key.slice(prefix.length), value);
  } else if (key !== undefined) {
    settings.delete(key.slice(prefix.length));
  }
}

async function load(prefix: string): Promise<Snapshot> {
  const response = await request("GET", "/v1/export", { query: { prefix } });
  const file = await response.text();

  const settings = new Map<string, string>();
  for (const line of file.trimEnd().split("\n")) {
    apply(settings, prefix, JSON.parse(line) as Item);
  }

  const header = response.headers.get("Kvd-Revisions") ?? response.headers.get("Kvd-Revision")!;
  return { settings, revisions: header.split(",").map((entry) => Number(entry.split("=").pop())) };
}

/** Yields the current settings, and then the settings after each commit, until the server ends the watch. */
async function* follow(prefix: string): AsyncGenerator<Map<string, string>> {
  const watch = await request("GET", "/v1/watch", { query: { prefix } });
  const events = watch.body!.pipeThrough(new TextDecoderStream()).pipeThrough(new EventSourceParserStream());

  // The watch is opened before the snapshot, so that no change can fall between the two.
  let snapshot = await load(prefix).catch(async (error: unknown) => {
    await events.cancel();
    throw error;
  });
  yield snapshot.settings;

  for await (const { event, data } of events) {
    const commit = event === "commit" ? (JSON.parse(data) as Commit) : undefined;
    // The snapshot can already contain the first commits.
    if (commit === undefined || commit.revision <= snapshot.revisions[commit.partition ?? 0]!) {
      continue;
    }

    for (const change of commit.events) {
      apply(snapshot.settings, prefix, change);
    }
    // Each partition reports its own clear, so take a new snapshot.
    if (commit.events.some(({ op }) => op === "clear")) {
      snapshot = await load(prefix);
    }
    yield snapshot.settings;
  }
}

const prefix = process.argv[2] ?? exitWithUsage("config.ts PREFIX");
while (true) {
  try {
    for await (const settings of follow(prefix)) {
      console.log(JSON.stringify(Object.fromEntries(settings)));
    }
  } catch (error) {
    // 503 means that the server is starting or has no leader.
    if (error instanceof HttpError && error.status !== 503) {
      throw error;
    }
    console.error(`reconnecting: ${String(error)}`);
  }
  await sleep(1000);
}
