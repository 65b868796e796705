// Adds jobs to a queue, or works on them. Every job runs at least once, even if its worker crashes.

import { exitWithUsage, hasStatus, keyPath, request } from "./kvd.ts";

const headers = { "Content-Type": "application/json" };

async function jobsOf(response: Response): Promise<string[]> {
  const { members } = (await response.json()) as { members: { value: string }[] };
  return members.map((member) => member.value);
}

async function add(queue: string, jobs: string[]): Promise<void> {
  const body = JSON.stringify({ type: "list", members: jobs.map((value) => ({ value })) });
  await request("POST", keyPath("add", queue), { headers, body });
}

/** Returns the jobs that an earlier run of this worker took, but did not acknowledge. */
async function unfinished(active: string): Promise<string[]> {
  try {
    return await jobsOf(await request("GET", keyPath("members", active)));
  } catch (error) {
    if (hasStatus(error, 404)) {
      return [];
    }
    throw error;
  }
}

/** Moves the oldest job to the list `active`, and returns it. Returns no job if none arrives within 30 s. */
async function take(queue: string, active: string): Promise<string[]> {
  return jobsOf(await request("POST", keyPath("pop", queue), { query: { to: active, wait: "30s" } }));
}

async function acknowledge(active: string, job: string): Promise<void> {
  const body = JSON.stringify({ names: [job] });
  await request("POST", keyPath("remove", active), { query: { once: "true" }, headers, body });
}

async function work(queue: string, worker: string): Promise<never> {
  // The braces are a hash tag, which keeps both lists in the same partition.
  const active = `{${queue}}:active:${worker}`;

  let jobs = await unfinished(active);
  while (true) {
    for (const job of jobs) {
      console.log(`working on ${job}`);
      await acknowledge(active, job);
    }
    jobs = await take(queue, active);
  }
}

const USAGE = "job_queue.ts QUEUE add JOB... | job_queue.ts QUEUE work WORKER";
const [queue, command, first, ...rest] = process.argv.slice(2);
if (queue === undefined || first === undefined) {
  exitWithUsage(USAGE);
} else if (command === "add") {
  await add(queue, [first, ...rest]);
} else if (command === "work") {
  // A worker's name must be unique, and stay the same after a restart.
  await work(queue, first);
} else {
  exitWithUsage(USAGE);
}
