//! Clients read the replies and error texts of scripts, so these must be those of Redis.

use kvd_script::{Digest, Failure, Script};

use crate::rig::{Rig, SMALL};

/// Each script in the file is followed by the reply of redis-server 7.0.15.
#[test]
fn scripts_get_the_recorded_answers_of_redis() {
    let mut rig = Rig::new(SMALL);
    let lines: Vec<&str> = include_str!("answers.txt").lines().collect();
    let differences: Vec<String> = lines
        .chunks(2)
        .filter_map(|case| {
            let answer = rig.show(case[0]).replace(&Digest::of(case[0].as_bytes()).to_string(), "SHA");
            (answer != case[1].trim_start()).then(|| format!("{}\n{}\n    {answer}\n", case[0], case[1]))
        })
        .collect();
    assert!(differences.is_empty(), "{}", differences.concat());
}

#[test]
fn every_type_of_reply_passes_through_a_script() {
    let mut rig = Rig::new(SMALL);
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
            rig.is_resp3 = is_resp3;
            assert_eq!(
                rig.run("redis.setresp(3) return redis.call('raw', ARGV[1])", &[&bytes(resp3)]),
                Ok(bytes(expected))
            );
        }
    }
    rig.is_resp3 = true;
    assert_eq!(rig.show(r"return {redis.call('raw', '$-1\r\n'), redis.call('raw', '*-1\r\n'), true}"), "*3 _ _ :1");
    assert!(rig.show(r"return redis.call('raw', '$5\r\na\r\n')").contains("not valid RESP"));
}

#[test]
fn the_host_gets_commands_and_log_lines() {
    let mut rig = Rig::new(SMALL);
    let script = "redis.pcall('x', KEYS[1], ARGV[1], 4, 5, 6, 7, 8, 0.5) redis.setresp(3) redis.call('ping')
                  redis.log(redis.LOG_WARNING, 'a', 1)";
    rig.run(script, &[b"\0\xFF"]).unwrap();
    assert_eq!(rig.host.borrow().seen, [r"RESP2 x key \x00\xff 4 5 6 7 8 0.5", "RESP3 ping", "log 3 a 1"]);
}

#[test]
fn an_error_names_its_line_and_is_one_line() {
    let mut rig = Rig::new(SMALL);
    assert!(rig.show("#!lua\n\nreturn redis.call('x')").ends_with("on @user_script:3."));
    assert!(rig.show("\nerror('a\\r\\nb')").starts_with("-ERR user_script:2: a  b script: "));
    assert!(rig.show("error({})").starts_with("-ERR unknown error script: "));
    let text = "ERR Error compiling script (new function): user_script:2: unexpected symbol near ')'";
    assert_eq!(rig.interpreter.compile(&Script::new(b"\n)").unwrap()), Err(Failure::Error(text.to_owned())));
}

#[test]
fn the_first_line_can_have_flags() {
    for (text, expected) in [
        ("return 1", Ok(false)),
        ("#!lua flags=\n", Ok(false)),
        ("#!lua flags=allow-oom,no-writes\r\n", Ok(true)),
        ("#!lua", Err("ERR Invalid script shebang")),
        ("#!x\n", Err("ERR Unexpected engine in script shebang: #!x")),
        ("#!lua a=b\n", Err("ERR Unknown lua shebang option: a=b")),
        ("#!lua flags=z\n", Err("ERR Unexpected flag in script shebang: z")),
    ] {
        assert_eq!(Script::new(text.as_bytes()).map(|script| script.is_read_only()), expected.map_err(str::to_owned));
    }
}

#[test]
fn a_digest_is_read_in_any_case() {
    let hex = "a9993e364706816aba3e25717850c26c9cd0d89d";
    assert_eq!(Digest::of(b"abc").to_string(), hex);
    assert_eq!(Digest::parse(hex.to_uppercase().as_bytes()), Some(Digest::of(b"abc")));
    assert_eq!([Digest::parse(&hex.as_bytes()[1..]), Digest::parse(&[b'g'; 40])], [None, None]);
}
