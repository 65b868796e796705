//! Tests that a script is stopped if it loops forever, exhausts its memory or overflows the stack, even if it tries to
//! catch the error.

use std::time::Duration;

use kvd_script::{Failure, Script};

use crate::rig::{Harness, LARGE, SMALL};

/// Lua snippets that call `f`, most of which try to continue after it fails.
const CATCHERS: [&str; 8] = [
    "f()",
    "pcall(f)",
    "while true do pcall(pcall, f) end",
    "xpcall(f, function() while true do end end)",
    "xpcall(error, f)",
    "coroutine.resume(coroutine.create(f))",
    "pcall(coroutine.wrap(f))",
    "pcall(string.gsub, 'a', 'a', f)",
];

#[test]
fn scripts_cannot_catch_termination() {
    let mut harness = Harness::new(SMALL);
    for (body, failure) in [
        ("while true do end", Failure::Time),
        ("redis.acl_check_cmd('stop') while true do end", Failure::Stopped),
        ("redis.pcall('halt')", Failure::Halted),
        ("local s = 'x' while true do s = s .. s end", Failure::Memory),
        ("local t = {} for i = 1, 1e9 do t[i] = ('x'):rep(1e5 + i) end", Failure::Memory),
        ("string.rep('x', 2^40)", Failure::Memory),
    ] {
        for catcher in CATCHERS {
            let default_time = harness.time;
            if failure == Failure::Time {
                harness.time = Duration::from_millis(2);
            }

            let script = format!("local function f() {body} end {catcher} redis.call('ping')");
            assert_eq!(harness.run(&script, &[]), Err(failure.clone()), "{script}");
            assert!(!harness.host.borrow().seen.concat().contains("ping"), "{script}");
            assert!(harness.pool.bytes() < SMALL, "the garbage of the run is freed: {script}");

            harness.time = default_time;
            assert_eq!(harness.show("return 1"), ":1");
        }
    }
}

/// The stop flag is set just before each call. The flag is read together with the clock, so no timing is needed.
/// `redis.log` restarts the count of steps, and a new state has no garbage that adds to it.
#[test]
fn long_calls_are_interrupted() {
    let powers: String = (0..29).map(|power| format!("[{}] = '',", 1 << power)).collect();
    let data = format!(
        "local long, shared, many, digits = {{{powers}}}, {{}}, {{}}, ('0'):rep(1e4)
         for i = 1, 15 do local t = {{}} for j = 1, 16 do t[j] = shared end shared = t end
         for i = 1, 100 do many[i] = digits end
         local a, list = ('a'):rep(60), '[' .. ('1,'):rep(1000) .. '1]'
         local function stop(f, ...) redis.log(0, '') redis.acl_check_cmd('stop') return f(...) end"
    );

    let mut harness = Harness::new(SMALL);
    assert_eq!(harness.show(&format!("{data} return #long")), ":268435456");

    for call in [
        "string.find, a, ('a?'):rep(60) .. a",
        "string.gsub, a, ('.-'):rep(30) .. 'b', ''",
        "a:gmatch(('a*'):rep(30) .. 'b')",
        "table.insert, long, 1, 1",
        "table.insert, {}, -2^31, 1",
        "table.remove, long, 1",
        "table.foreachi, long, math.randomseed",
        "table.sort, long, redis.breakpoint",
        "table.sort, many",
        "table.concat, many",
        "math.max, digits, digits",
        "string.char, digits, digits",
        "string.format, '%d%d', digits, digits",
        "redis.sha1hex, digits",
        "cjson.encode, shared",
        "cjson.decode, list",
        "cmsgpack.pack, shared",
        "cmsgpack.unpack, digits",
        "struct.size, ('b'):rep(1000)",
        "assert, shared",
    ] {
        assert_eq!(Harness::new(SMALL).show(&format!("{data} return stop({call})")), "Stopped", "{call}");
    }

    assert_eq!(
        Harness::new(SMALL).show(&format!("{data} return stop(string.rep, '', 2^50)")),
        "$0",
        "a short call finishes without \
         interruption"
    );

    harness.time = Duration::ZERO;
    assert_eq!(harness.show("the compiler does not get to this error"), "Time");
}

#[test]
fn buffers_outside_lua_are_bounded() {
    let mut harness = Harness::new(SMALL);
    let data = "local s, t = ('x'):rep(1e5), {} for i = 1, 5000 do t[i] = s end";
    for body in [
        "table.concat(t)",
        "cjson.encode(t)",
        "cmsgpack.pack(t)",
        "struct.pack(('s'):rep(5000), unpack(t))",
        "string.format(('%s'):rep(5000), unpack(t))",
        "s:gsub('.', s)",
        "local function f(c) return c == 'a' and s or ('ab'):gsub('.', f) end f()",
        "redis.call(unpack(t))",
        "redis.log(0, unpack(t))",
    ] {
        assert_eq!(harness.show(&format!("{data} {body}")), "Memory", "{body}");
    }

    assert_eq!(harness.run("return 1", &[&vec![0; SMALL]]), Err(Failure::Memory));
    harness.reply_bytes_max = 9;
    assert_eq!([harness.show("return 'abc'"), harness.show("return 'abcd'")], ["$3 abc", "Memory"]);
}

#[test]
fn garbage_does_not_count_toward_memory_limit() {
    let mut harness = Harness::new(SMALL);
    for round in 0..10 {
        assert_eq!(harness.run("return #ARGV[1]", &[&vec![round; 850_000]]), Ok(b":850000\r\n".to_vec()));
        assert_eq!(harness.show("local s = ('x'):rep(2e5) for i = 1, 20 do local t = s .. i end return 1"), ":1");
        assert_eq!(harness.show("local s = ('x'):rep(8e5) for i = 1, 5000 do local t = {i} end return 1"), ":1");
    }
}

#[test]
fn scripts_that_are_not_run_again_do_not_fill_the_pool() {
    let mut harness = Harness::new(SMALL);
    for number in 0..5000 {
        let script = Script::new(format!("return '{number:01000}'").as_bytes()).unwrap();
        assert_eq!(harness.interpreter.compile(&script), Ok(()));
        assert!(harness.pool.bytes() < 2 * SMALL);
    }
}

#[test]
fn small_interpreter_compiles_long_scripts_only_with_a_deadline() {
    let script = Script::new(format!("return #'{}'", "x".repeat(9000)).as_bytes()).unwrap();
    assert_eq!(Harness::new(SMALL).interpreter.compile(&script), Err(Failure::Time));
    assert_eq!(Harness::new(LARGE).interpreter.compile(&script), Ok(()));
    assert_eq!(Harness::new(SMALL).run(script.text(), &[]), Ok(b":9000\r\n".to_vec()));
}

/// Each memory limit causes a different allocation to fail.
#[test]
fn memory_can_run_out_anywhere() {
    let script = "local kept = {}
        local function add(i)
          local json = cjson.encode({i, redis.pcall('x'), select(2, pcall(redis.call, 'y'))})
          table.insert(kept, {cjson.decode(json), cmsgpack.unpack(cmsgpack.pack({json})), json:gsub('%d', tostring)})
          kept[cjson.new()] = {unpack(kept, 1, 100 * i)}
        end
        for i = 1, 1e6 do assert(xpcall(function() coroutine.wrap(add)(i) end, tostring)) end";
    for limit in (0..140_000).step_by(499) {
        assert_eq!(Harness::new(limit).show(script), "Memory", "{limit}");
    }
}

#[test]
fn deep_nesting_fits_a_stack_of_two_mebibytes() {
    let test = || {
        let mut harness = Harness::new(LARGE);
        let parameters: String = (0..190).map(|number| format!("p{number},")).collect();
        for (script, expected) in [
            ("local function f() return 1 + f() end f()", "stack overflow"),
            ("local function f() ('a'):gsub('a', f) end f()", "stack overflow"),
            ("local function f() table.sort({1, 2}, f) end f()", "stack overflow"),
            ("local function f() table.foreach({1}, f) end f()", "stack overflow"),
            ("local function f() coroutine.wrap(f)() end f()", "stack overflow"),
            ("tostring(setmetatable({}, {__tostring = tostring}))", "stack overflow"),
            ("local t = {} t[1] = t return t", "reached lua stack limit"),
            ("local t = {} t.map = {t} return t", "reached lua stack limit"),
            ("local t = {} t.a = t cjson.encode_max_depth(1e9) cjson.encode(t)", "excessive nesting"),
            ("cjson.decode_max_depth(1e9) cjson.decode(('['):rep(1e6))", "too many nested"),
            (r"cmsgpack.unpack(('\145'):rep(1e6))", "too many nested"),
            ("local function f() pcall(cjson.decode, ('['):rep(1e4)); ('a'):gsub('a', f) end f()", "stack overflow"),
            ("return #('a'):rep(1e5):match(('a?'):rep(1e5))", ":100000"),
            ("return select('#', pcall(unpack, {}, 1, 100))", ":101"),
            ("return unpack({}, -2^31, 2^31 - 1)", "too many results"),
            ("local t = {} for i = 1, 7900 do t[i] = 'k' end return redis.pcall(unpack(t))", "Unknown"),
            (&format!("return {}", "(".repeat(10_000)), "too many syntax levels"),
            (&format!("coroutine.wrap(function({parameters} ...) return ... end)() return 1"), ":1"),
        ] {
            let reply = harness.show(script);
            assert!(reply.contains(expected), "{script}: {reply}");
        }
    };

    std::thread::Builder::new().stack_size(2 << 20).spawn(test).unwrap().join().unwrap();
}

/// The hook collects garbage between nested calls, at a point where Lua does not record how many registers the function
/// uses.
#[test]
fn garbage_collection_preserves_registers_of_a_large_frame() {
    let script = format!(
        "local type, ballast, sum = type, ('x'):rep(6e5), 0
         for round = 1, 400 do
           coroutine.wrap(function()
             for i = 1, round % 7 do end
             type(type(ballast:sub(1, 5e4 + round)))
             local {} last
             last = round
             for i = 1, 4 do end
             sum = sum + last
           end)()
         end
         return sum",
        "unused,".repeat(190)
    );
    assert_eq!(Harness::new(SMALL).show(&script), ":80200");
}

#[test]
fn a_run_continues_for_the_extra_time_that_the_host_grants() {
    const LOOP: &str = "for i = 1, 100000 do end return 1";
    let mut harness = Harness::new(SMALL);
    assert_eq!(harness.show(LOOP), ":1");

    harness.time = Duration::ZERO;
    assert_eq!(harness.run(LOOP, &[]), Err(Failure::Time));
    harness.host.borrow().extra_time.set(Duration::from_secs(600));
    assert_eq!(harness.show(LOOP), ":1");
    harness.host.borrow().extra_time.set(Duration::from_millis(1));
    assert_eq!(harness.run("while true do end", &[]), Err(Failure::Time));
}
