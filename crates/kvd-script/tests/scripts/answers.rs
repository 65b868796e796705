//! Tests that script replies and error texts match those of Redis, because clients depend on them.

use kvd_script::{Digest, Failure, Script};

use crate::rig::{Harness, LARGE, SMALL};

/// Each script in the file is followed by the reply of redis-server 7.4.7.
#[test]
fn script_replies_match_recorded_redis_replies() {
    let mut harness = Harness::new(SMALL);
    let lines: Vec<&str> = include_str!("answers.txt").lines().collect();
    let differences: Vec<String> = lines
        .chunks(2)
        .filter_map(|case| {
            let reply = harness.show(case[0]).replace(&Digest::of(case[0].as_bytes()).to_string(), "SHA");
            (reply != case[1].trim_start()).then(|| format!("{}\n{}\n    {reply}\n", case[0], case[1]))
        })
        .collect();
    assert!(differences.is_empty(), "{}", differences.concat());
}

#[test]
fn numbers_reach_commands_without_loss() {
    let script = "for i = 1, 3000 do
          local number = (math.random() - 0.5) * 10 ^ math.random(i % 2 == 0 and -320 or -9, i % 2 == 0 and 308 or 25)
          assert(tonumber(redis.call('echo', number)) == number, number)
        end
        for cents = 1, 3000 do assert(redis.call('echo', cents / 100) == tostring(cents / 100), cents) end
        return 1";
    assert_eq!(Harness::new(SMALL).show(script), ":1");
}

#[test]
fn the_clock_advances_during_a_run() {
    assert_eq!(
        Harness::new(SMALL).show("local start = os.clock() repeat until os.clock() > start + 0.001 return 1"),
        ":1"
    );
}

#[test]
fn commands_and_unpack_handle_a_full_stack() {
    let mut harness = Harness::new(LARGE);
    for count in (7_960..8_000).step_by(3) {
        for (call, expected) in [
            ("#{unpack(t)}", format!(":{count}")),
            ("redis.pcall('x', unpack(t))", "-ERR Unknown Redis command called from script".to_owned()),
        ] {
            let script = format!("local t = {{}} for i = 1, {count} do t[i] = 'k' end return {call}");
            assert_eq!(harness.show(&script), expected, "{script}");
        }
    }
    assert_eq!(harness.host.borrow().seen, [format!("RESP2 x{}", " k".repeat(7_999))]);

    for (script, expected) in [
        ("return unpack({}, 1, 8000)", "too many results to unpack"),
        ("return unpack({}, -2^31, 2^31 - 1)", "too many results to unpack"),
        ("return unpack()", "bad argument #1 to 'unpack'"),
        ("return redis.call()", "at least one argument"),
        ("\nredis.call('echo', nil)", "must be strings or integers"),
        ("\nredis.call('x')", "on @user_script:2."),
    ] {
        let reply = harness.show(script);
        assert!(reply.contains(expected), "{script}: {reply}");
    }
}

#[test]
fn every_type_of_reply_passes_through_a_script() {
    let mut harness = Harness::new(SMALL);
    for (resp3, resp2) in [
        ("*3 :-5 +OK *2 -ERR $1 a ", "*3 :-5 +OK *2 -ERR $1 a "),
        ("_ ", "$-1 "),
        ("*2 #t #f ", "*2 :1 :0 "),
        (",1.5 ", "$3 1.5 "),
        (",-inf ", "$4 -inf "),
        ("(12 ", "$2 12 "),
        ("=6 txt:ab ", "$2 ab "),
        ("%1 $1 a ~1 :2 ", "*2 $1 a *1 :2 "),
    ] {
        let bytes = |text: &str| text.replace(' ', "\r\n").into_bytes();
        for (is_resp3, expected) in [(true, resp3), (false, resp2)] {
            harness.is_resp3 = is_resp3;
            assert_eq!(
                harness.run("redis.setresp(3) return redis.call('raw', ARGV[1])", &[&bytes(resp3)]),
                Ok(bytes(expected))
            );
        }
    }

    harness.is_resp3 = true;
    assert_eq!(harness.show(r"return {redis.call('raw', '$-1\r\n'), redis.call('raw', '*-1\r\n'), true}"), "*3 _ _ :1");
    assert!(harness.show(r"return redis.call('raw', '$5\r\na\r\n')").contains("not valid RESP"));
}

#[test]
fn host_receives_commands_and_log_lines() {
    let mut harness = Harness::new(SMALL);
    let script = "redis.pcall('x', KEYS[1], ARGV[1], 4, 5, 6, 7, 8, 0.5) redis.setresp(3) redis.call('ping')
                  redis.log(redis.LOG_WARNING, 'a', 1)";
    harness.run(script, &[b"\0\xFF"]).unwrap();
    assert_eq!(harness.host.borrow().seen, [r"RESP2 x key \x00\xff 4 5 6 7 8 0.5", "RESP3 ping", "log 3 a 1"]);
}

#[test]
fn error_is_a_single_line_with_the_line_number() {
    let mut harness = Harness::new(SMALL);
    assert!(harness.show("#!lua\n\nreturn redis.call('x')").ends_with("on @user_script:3."));
    assert!(harness.show("\nerror('a\\r\\nb')").starts_with("-ERR user_script:2: a  b script: "));
    assert!(harness.show("error({})").starts_with("-ERR unknown error script: "));

    let text = "ERR Error compiling script (new function): user_script:2: unexpected symbol near ')'";
    assert_eq!(harness.interpreter.compile(&Script::new(b"\n)").unwrap()), Err(Failure::Error(text.to_owned())));
}

#[test]
fn shebang_flags_are_parsed() {
    for (text, expected) in [
        ("return 1", Ok(false)),
        ("#!lua flags=\n", Ok(false)),
        ("#!lua flags=allow-oom,no-writes\r\n", Ok(true)),
        ("#!lua", Err("ERR Invalid script shebang")),
        ("#!x\n", Err("ERR Unexpected engine in script shebang: #!x")),
        ("#!lua a=b\n", Err("ERR Unknown lua shebang option: a=b")),
        ("#!lua flags=allow-key-locking\n", Ok(false)),
        ("#!lua flags=z\n", Err("ERR Unexpected flag in script shebang: z")),
    ] {
        assert_eq!(Script::new(text.as_bytes()).map(|script| script.is_read_only()), expected.map_err(str::to_owned));
    }
}

#[test]
fn digest_parsing_ignores_case() {
    let hex = "a9993e364706816aba3e25717850c26c9cd0d89d";
    assert_eq!(Digest::of(b"abc").to_string(), hex);
    assert_eq!(Digest::parse(hex.to_uppercase().as_bytes()), Some(Digest::of(b"abc")));
    assert_eq!([Digest::parse(&hex.as_bytes()[1..]), Digest::parse(&[b'g'; 40])], [None, None]);
}
