// Changes the members of collections. Each change is a Lua script that compares only the affected member with what the user has
// seen. An ETag would not do, because every change to a busy collection would then cause a conflict.

import { EMPTY, toBinary, toHex, utf8 } from "../../lib/bytes.js";
import { NOUNS, abbreviate, fieldOf, valueOf } from "../../lib/members.js";
import { redis } from "../../lib/redis.js";
import { millisecondsOf } from "../store.js";

/** A script returns nothing after a change. Otherwise it has changed nothing, and returns the reason and its details. */
const PRELUDE = `
local kind = ARGV[1]
local function call(command, ...) return redis.call(command, KEYS[1], ...) end
local found = call("TYPE").ok

local function get(name)
  if kind == "hash" then return call("HGET", name) end
  if kind == "zset" then return call("ZSCORE", name) end
  return kind == "set" and call("SISMEMBER", name) == 1 and ""
end

local function put(name, value, ttl)
  if kind == "set" then return call("SADD", name) end
  if kind == "zset" then return call("ZADD", value, name) end
  call("HSET", name, value)
  if ttl ~= "" and ttl ~= "none" then call("HPEXPIRE", ttl, "FIELDS", 1, name) end
end
`;

const ADD = `${PRELUDE}
local presence, keyTtl, position = unpack(ARGV, 2, 4)
if presence == "absent" and found ~= "none" then return {"key-exists"} end
if found ~= kind and (found ~= "none" or presence == "present") then return {"key-gone"} end
for at = 5, #ARGV, 3 do
  if get(ARGV[at]) then return {"name-taken", ARGV[at]} end
end

local entry = {}
for at = 5, #ARGV, 3 do
  if kind == "stream" then
    table.insert(entry, ARGV[at])
    table.insert(entry, ARGV[at + 1])
  elseif kind == "list" then
    call(position == "front" and "LPUSH" or "RPUSH", ARGV[at])
  else
    put(unpack(ARGV, at, at + 2))
  end
end
if kind == "stream" then call("XADD", position, unpack(entry)) end

if keyTtl == "none" then call("PERSIST") elseif keyTtl ~= "" then call("PEXPIRE", keyTtl) end
`;

// The old name is removed last, because removing the only member would delete the key and its expiry.
const CHANGE_MEMBER = `${PRELUDE}
local name, check, seenValue, seenExpiry, newName, newValue, ttl = unpack(ARGV, 2)
if found ~= kind then return {"key-gone"} end
local value = get(name)
if not value then return {"member-gone"} end

local expiry = kind == "hash" and call("HPEXPIRETIME", "FIELDS", 1, name)[1] or -1
local isSame = value == seenValue or (kind == "zset" and tonumber(value) and tonumber(value) == tonumber(seenValue))
if newName and ttl ~= "" and expiry ~= tonumber(seenExpiry) then isSame = false end
if check == "check" and not isSame then return {"member-changed", value, expiry} end
if newName and newName ~= name and get(newName) then return {"name-taken", newName} end

if newName then
  put(newName, newValue, ttl)
  if ttl == "" and expiry > 0 then call("HPEXPIREAT", expiry, "FIELDS", 1, newName) end
end
if newName ~= name then call(({hash = "HDEL", set = "SREM", zset = "ZREM"})[kind], name) end
`;

// Pushes and pops shift the indexes of a list, and elements have no identity. An element counts as moved if its neighbors have
// left its old index too, it is the only match now, and it either was the only match before or still has one of its neighbors.
// Redis cannot remove by index, so a removal replaces the element with a random marker, and removes the marker.
const CHANGE_ELEMENT = `${PRELUDE}
local index, seen, evidence, before, after, action, replacement = unpack(ARGV, 2)
if found ~= kind then return {"key-gone"} end

local function hasNeighbor(at)
  return (before ~= "" and at > 0 and call("LINDEX", at - 1) == before) or (after ~= "" and call("LINDEX", at + 1) == after)
end

if call("LINDEX", index) ~= seen then
  if evidence == "none" or hasNeighbor(tonumber(index)) then return {"element-gone"} end
  local matches = call("LPOS", seen, "COUNT", 2)
  if #matches ~= 1 or (evidence ~= "unique" and not hasNeighbor(matches[1])) then return {"element-gone"} end
  index = matches[1]
end

call("LSET", index, replacement)
if action == "remove" then call("LREM", 1, replacement) end
`;

/** Reports that someone else has changed the member. Nothing was written. */
export class MemberConflict extends Error {
  /** @param {Seen} theirs */
  constructor(theirs) {
    super("Nothing was changed.");
    this.theirs = theirs;
  }
}

/** @typedef {MemberPair & { expiresAtMs: number }} Seen A member as the user has seen it. Without an expiry, the time is -1. */

/**
 * @param {CollectionType} type
 * @param {Api.Member} member
 * @returns {Seen}
 */
export function seenOf(type, member) {
  const expiresAtMs = member.expires_at_ms ?? -1;
  if (type === "hash") return { name: fieldOf(member), value: valueOf(member), expiresAtMs };
  return { name: valueOf(member), value: utf8(String(member.score ?? "")), expiresAtMs };
}

/**
 * Runs a script, and throws if it has changed nothing.
 * @param {string} script
 * @param {Place} place
 * @param {CollectionType} type
 * @param {import("../../lib/redis.js").Command} args
 * @param {Seen} [seen]
 */
async function run(script, { db, key }, type, args, seen) {
  const refusal = await redis(db, ["EVAL", script, 1, key, type, ...args]).catch((error) => {
    // The place in the script means nothing to the user.
    error.message = error.message.replace(/^ERR | script: \w+, on .*$/g, "");
    throw error;
  });
  if (!refusal) return;

  const [reason, detail = EMPTY, expiresAtMs = -1] = /** @type {[Bytes, Bytes?, number?]} */ (refusal);
  const code = toBinary(reason);
  if (seen && code === "member-changed") throw new MemberConflict({ ...seen, value: detail, expiresAtMs });

  const noun = NOUNS[type].one;
  const messages = /** @type {Record<string, string>} */ ({
    "key-exists": "This key already exists.",
    "key-gone": "This key has been deleted or replaced, or has expired. Nothing was changed.",
    "name-taken": `The ${noun} “${abbreviate(detail)}” already exists. Nothing was changed.`,
    "member-gone": `This ${noun} has been removed in the meantime. Nothing was changed.`,
    "element-gone": "This element has been changed, moved or removed in the meantime. Nothing was changed.",
  });
  throw new Error(messages[code]);
}

/** @param {string} ttl */
function ttlArgument(ttl = "") {
  if (ttl === "" || ttl === "none") return ttl;
  const ms = millisecondsOf(ttl);
  if (!ms || !Number.isSafeInteger(ms)) throw new Error(`The expiry ${ttl} is out of range. Enter a time such as 30s or 7d.`);
  return ms;
}

/**
 * @param {Place} place
 * @param {CollectionType} type
 * @param {MemberPair[]} pairs
 * @param {{ presence: "absent" | "present" | "any", ttl?: string, position?: string }} options
 */
function add(place, type, pairs, { presence, ttl, position }) {
  const ordered = position === "front" ? pairs.toReversed() : pairs;
  const members = ordered.flatMap((pair) => [pair.name, pair.value, ttlArgument(pair.ttl)]);
  return run(ADD, place, type, [presence, ttlArgument(ttl), position || "*", ...members]);
}

/**
 * @param {Place} place
 * @param {CollectionType} type
 * @param {MemberPair[]} pairs
 * @param {{ ttl?: string, position?: string }} options `position` is the ID of a stream's first entry.
 */
export const createCollection = (place, type, pairs, { ttl, position }) =>
  add(place, type, pairs, { presence: "absent", ttl, position });

/**
 * Adds members that do not exist yet. A queue disappears whenever it is empty, so a missing key is created again, unless that
 * would lose its expiry.
 * @param {Place} place
 * @param {Value} value
 * @param {MemberPair[]} pairs
 * @param {string} [position] The end of a list, or the ID of a stream's entry.
 */
export const addMembers = (place, { contentType, expiresAt }, pairs, position) =>
  add(place, /** @type {CollectionType} */ (contentType), pairs, { presence: expiresAt ? "present" : "any", position });

/**
 * Replaces or removes a member of a hash, a set or a sorted set.
 * @param {Place} place
 * @param {CollectionType} type
 * @param {Seen} seen
 * @param {MemberPair | null} pair The replacement, or null to remove the member.
 * @param {boolean} isForced Whether to accept any current value of the member.
 */
export function changeMember(place, type, seen, pair, isForced) {
  const condition = [isForced ? "force" : "check", seen.value, seen.expiresAtMs];
  const replacement = pair ? [pair.name, pair.value, ttlArgument(pair.ttl)] : [];
  return run(CHANGE_MEMBER, place, type, [seen.name, ...condition, ...replacement], seen);
}

/**
 * Replaces or removes an element of a list.
 * @param {Place} place
 * @param {MemberRow} row
 * @param {MemberPair | null} pair The replacement, or null to remove the element.
 */
export function changeElement(place, { member, rank = 0, landmarks }, pair) {
  const evidence = !landmarks ? "none" : landmarks.isUnique ? "unique" : "neighbors";
  const neighbors = [landmarks?.before, landmarks?.after].map((neighbor) => valueOf(neighbor ?? {}));

  const marker = Array.from(crypto.getRandomValues(new Uint8Array(16)), toHex).join("");
  const action = pair ? ["replace", pair.name] : ["remove", marker];
  return run(CHANGE_ELEMENT, place, "list", [rank, valueOf(member), evidence, ...neighbors, ...action]);
}

/**
 * Removes an entry of a stream. Entries never change, so there is nothing to compare.
 * @param {Place} place
 * @param {string} id
 */
export async function removeEntry({ db, key }, id) {
  if (!(await redis(db, ["XDEL", key, id]))) throw new Error("This entry has already been removed.");
}
