// Prints the settings under a key prefix as JSON, at the start and after every change.

import { setTimeout as sleep } from "node:timers/promises";
import { EventSourceParserStream } from "eventsource-parser/stream";
import { HttpError, exitWithUsage, request } from "./kvd.js";

interface Page {
  items: { key?: string; value?: string }[];
  cursor?: string;
}

/** Returns the text values under `prefix`, by the rest of their keys. */
async function load(prefix: string): Promise<Map<string, string>> {
  const settings = new Map<string, string>();
  const query: Record<string, string> = { prefix, values: "full", sort: "key" };
  while (true) {
    const response = await request("GET", "/v1/keys", { query });
    const page = (await response.json()) as Page;
    for (const { key, value } of page.items) {
      if (key !== undefined && value !== undefined) {
        settings.set(key.slice(prefix.length), value);
      }
    }

    if (page.cursor === undefined) {
      return settings;
    }
    query.cursor = page.cursor;
  }
}

/** Yields the current settings, and then the settings after each commit, until the server ends the watch. */
async function* follow(prefix: string): AsyncGenerator<Map<string, string>> {
  const watch = await request("GET", "/v1/watch", { query: { prefix } });
  const events = watch.body!.pipeThrough(new TextDecoderStream()).pipeThrough(new EventSourceParserStream());

  try {
    // The watch is opened before the first read, so that no change can fall between the two.
    yield await load(prefix);
  } catch (error) {
    await events.cancel();
    throw error;
  }

  for await (const { event } of events) {
    if (event === "commit") {
      yield await load(prefix);
    }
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
