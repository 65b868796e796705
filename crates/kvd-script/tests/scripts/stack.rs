//! Tests the functions that work directly on Lua's stack when they fail. Under `make asan`, a Lua error that skips a destructor
//! shows as a leak.

use std::rc::Rc;

use kvd_script::Failure;

use crate::rig::{Harness, LARGE, SMALL, bulk};

/// Returns a reply with `count` elements of each kind that allocates.
fn large_reply(count: usize) -> Vec<u8> {
    let mut reply = format!("%{count}\r\n").into_bytes();
    for number in 0..count {
        reply.extend(bulk(format!("{number:050}").as_bytes()));
        reply.extend(format!("*4\r\n+{number}\r\n,1.5\r\n=5\r\ntxt:a\r\n~2\r\n:{number}\r\n(7\r\n").bytes());
    }
    reply
}

/// Each memory limit causes a different allocation to fail.
#[test]
fn memory_can_run_out_anywhere_in_a_reply() {
    let reply = large_reply(40);
    for call in ["keep()", "pcall(keep)", "coroutine.wrap(keep)()"] {
        let script = format!(
            "local kept = {{}}
             local function keep() kept = {{kept, redis.call('raw', ARGV[1]), unpack({{}}, 1, 100)}} end
             while true do {call} end"
        );
        for limit in (40_000..160_000).step_by(997) {
            let mut harness = Harness::new(limit);
            assert_eq!(harness.run(&script, &[&reply]), Err(Failure::Memory), "{call} {limit}");

            drop(harness.interpreter);
            assert_eq!(Rc::strong_count(&harness.host), 1, "the idle Lua state has no host");
        }
    }
}

#[test]
fn reply_needs_no_memory_for_a_string_that_lua_has_already() {
    let text = vec![b'x'; 700_000];
    let mut harness = Harness::new(SMALL);
    assert_eq!(harness.run("return #redis.call('echo', ARGV[1])", &[&text]), Ok(b":700000\r\n".to_vec()));
    assert_eq!(harness.run("return #redis.call('raw', ARGV[1])", &[&bulk(&text)]), Err(Failure::Memory));
}

/// Lua's own code allocates the last string, so only mlua's limit can refuse it.
#[test]
fn memory_limit_applies_again_after_a_call_has_pushed_strings() {
    let text = vec![b'x'; SMALL / 16];
    for call in
        ["", "redis.call('echo', 'a')", "pcall(redis.call, 'x')", r"pcall(redis.call, 'raw', '*2\r\n+a\r\n?\r\n')"]
    {
        let script = format!("local a = ARGV[1] {call} return #({}a)", "a .. ".repeat(31));
        assert_eq!(Harness::new(SMALL).run(&script, &[&text]), Err(Failure::Memory), "{call}");
    }
}

/// The stop flag is read together with the clock.
#[test]
fn conversion_of_a_long_reply_is_interrupted() {
    let script = "redis.log(0, '') redis.acl_check_cmd('stop') redis.pcall('raw', ARGV[1]) return 1";
    let reply = [&b"*500\r\n"[..], &b"+a\r\n".repeat(500)].concat();
    let mut harness = Harness::new(SMALL);
    assert_eq!(harness.run(script, &[&reply]), Err(Failure::Stopped));
    assert_eq!(harness.host.borrow().seen.len(), 2, "the command has run");
    assert_eq!(harness.show("return 1"), ":1");
}

#[test]
fn garbage_collection_in_a_coroutine_keeps_a_partial_reply() {
    let script = "return coroutine.wrap(function()
          local sum = 0
          for round = 1, 20 do
            for key, value in pairs(redis.call('raw', ARGV[1]).map) do
              assert(tonumber(key) == tonumber(value[1].ok) and value[3].verbatim_string.string == 'a')
              sum = sum + value[2].double
            end
          end
          return sum
        end)()";
    assert_eq!(Harness::new(SMALL).run(script, &[&large_reply(200)]), Ok(b":6000\r\n".to_vec()));
}

#[test]
fn deeply_nested_reply_grows_the_stack() {
    let reply = ["*1\r\n".repeat(100), ":1\r\n".to_owned()].concat().into_bytes();
    assert_eq!(Harness::new(SMALL).run("return redis.call('raw', ARGV[1])", &[&reply]), Ok(reply));
}

#[test]
fn errors_name_the_line_and_the_function_in_a_coroutine() {
    let mut harness = Harness::new(LARGE);
    for (call, expected) in [
        ("unpack(1)", "user_script:2: bad argument #1 to 'unpack' (table expected, got number)"),
        ("unpack({}, 'a')", "user_script:2: bad argument #2 to 'unpack' (number expected, got string)"),
        ("math.min()", "user_script:2: bad argument #1 to 'min' (number expected, got no value)"),
        ("math.max(1, '2', nil)", "user_script:2: bad argument #3 to 'max' (number expected, got nil)"),
        ("tonumber()", "user_script:2: bad argument #1 to 'tonumber' (value expected)"),
        (r"redis.call('raw', '~1\r\n_\r\n')", "user_script:2: table index is nil"),
        (r"redis.call('raw', '*9\r\n')", "user_script:2: the command's reply is not valid RESP"),
        ("redis.call('x')", "ERR Unknown Redis command called from script"),
    ] {
        let script = format!("return select(2, pcall(coroutine.wrap(function()\n{call} end)))");
        assert_eq!(harness.show(&script), format!("${} {expected}", expected.len()));
    }
}

#[test]
fn panic_of_the_host_fails_the_script() {
    for call in
        ["redis.call('panic')", "pcall(redis.pcall, 'panic')", "coroutine.wrap(function() redis.call('panic') end)()"]
    {
        let mut harness = Harness::new(SMALL);
        let result = harness.run(format!("{call} redis.call('ping')"), &[]);
        assert!(matches!(result, Err(Failure::Error(_))), "{call}: {result:?}");
        assert_eq!(harness.host.borrow().seen, ["RESP2 panic"]);
        assert_eq!(harness.show("return 1"), ":1");
    }
}
