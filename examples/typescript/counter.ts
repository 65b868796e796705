// Increments a counter atomically, and prints its new value.

import { exitWithUsage, keyPath, request } from "./kvd.ts";

/** Adds `amount` to a counter and returns the sum. A missing key counts as 0. */
async function increment(key: string, amount: bigint): Promise<bigint> {
  // A request that gets no response may still have been applied, so a retry could count twice.
  const response = await request("POST", keyPath("incr", key), { query: { by: amount.toString() } });
  const sum = (await response.json()) as { value: number; value_text?: string };

  // JavaScript rounds numbers from 2^53 on, so the server also sends those as text.
  return BigInt(sum.value_text ?? sum.value);
}

const [key, amount = "1"] = process.argv.slice(2);
if (key === undefined) {
  exitWithUsage("counter.ts KEY [AMOUNT]");
}
console.log(String(await increment(key, BigInt(amount))));
