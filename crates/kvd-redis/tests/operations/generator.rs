//! Generates seeded random requests from templates.
//!
//! | In a template | Meaning |
//! |---|---|
//! | `(a \| b)` | one of the alternatives |
//! | `[a \| b]` | one of the alternatives, or nothing |
//! | `{a b}` | one to three repetitions |
//! | `{{a b}}` | enough repetitions to fill much of a collection |
//! | `MANY` at the start | enough requests to fill much of a collection |
//! | `<name>` | a random argument from the family's `argument` function, or else from [`Random::argument`] |

use fastrand::Rng;

use crate::families::Family;
use crate::store::definition;
use crate::{Request, from_hex, words};

/// The keys that a family's commands use most of the time.
pub(crate) const KEYS: [&str; 4] = ["k0", "k1", "k2", "k3"];
/// The requests that start each round. They create a key of each type, named after the type.
const SETUP: [&str; 7] = [
    "FLUSHALL",
    "SET string 1",
    "HSET hash m1 1",
    "SADD set m1",
    "RPUSH list m1",
    "ZADD zset 1 m1",
    "XADD stream 1-1 m1 1",
];
const TYPED_KEYS: [&str; 6] = ["string", "hash", "set", "list", "zset", "stream"];

/// Marks a binary argument, which follows in hexadecimal.
pub(crate) const HEX_PREFIX: &str = "hex:";

/// The numbers of distinct members in successive rounds. The packed form has up to 128.
const SIZES: [usize; 4] = [5, 20, 150, 600];
const TEMPLATES_PER_ROUND: usize = 500;

const ODD_ARGUMENTS: [&str; 18] = [
    "",
    "x",
    "0",
    "1",
    "2",
    "-1",
    "-2",
    "1.5",
    "01",
    "+1",
    "inf",
    "nan",
    "(",
    "a\r\nb",
    "-",
    "9223372036854775807",
    "9223372036854775808",
    "-9223372036854775808",
];

pub(crate) struct Random {
    pub(crate) rng: Rng,
    /// The number of distinct members in this round.
    pub(crate) size: usize,
    /// The number of templates used so far in this round.
    pub(crate) step: usize,
    /// Whether some members are long, so that a few of them exceed the packed form.
    has_long_members: bool,
}

impl Random {
    pub(crate) fn pick(&mut self, choices: &[&str]) -> String {
        choices[self.rng.usize(..choices.len())].to_owned()
    }

    /// Returns true once in `times` calls, on average.
    pub(crate) fn one_in(&mut self, times: usize) -> bool {
        self.rng.usize(..times) == 0
    }

    /// Returns an argument for the placeholders that all families share.
    pub(crate) fn argument(&mut self, name: &str) -> String {
        match name {
            "key" if self.one_in(25) => self.pick(&TYPED_KEYS),
            "key" if self.one_in(25) => "missing".to_owned(),
            "key" => self.pick(&KEYS),
            "member" => match self.rng.usize(..self.size) {
                0 => String::new(),
                number if self.has_long_members && number % 4 == 0 => {
                    format!("m{number}{}", "x".repeat(number * 150 % 1100))
                }
                number => format!("m{number}"),
            },
            "count" if self.one_in(10) => self.rng.usize(..self.size + 2).to_string(),
            "count" => self.rng.usize(..5).to_string(),
            "index" => format!("{}{}", self.pick(&["", "-"]), self.argument("count")).replace("-0", "-1"),
            "timeout" => self.pick(&["0", "1", "0.5"]),
            "pattern" => self.pick(&["*", "m1*", "m?", "*[2-4]", "m3"]),
            _ => panic!("unknown placeholder <{name}>"),
        }
    }
}

/// Returns the requests of one round, which starts with an empty store.
pub(crate) fn round(family: &Family, seed: u64) -> Vec<Request> {
    let size = SIZES[seed as usize % SIZES.len()];
    let mut random = Random { rng: Rng::with_seed(seed), size, step: 0, has_long_members: seed % 3 == 2 };
    let templates: Vec<_> = family.templates.iter().flat_map(|(weight, text)| vec![tokens(text); *weight]).collect();
    let keywords: Vec<_> = templates
        .iter()
        .flat_map(|tokens| &tokens[1..])
        .filter(|token| token.starts_with(char::is_uppercase))
        .collect();

    let mut requests = SETUP.map(words).to_vec();
    for step in 0..TEMPLATES_PER_ROUND {
        random.step = step;
        let template = &templates[random.rng.usize(..templates.len())][..];
        let (template, count) = match template {
            [first, rest @ ..] if first == "MANY" => (rest, random.rng.usize(1..=size / 3)),
            _ => (template, 1),
        };

        for _ in 0..count {
            let mut request = Request::new();
            expand(template, family, &mut random, &mut request);
            if let Some(spec) = definition(&request) {
                while count == 1 && random.one_in(6) {
                    damage(&mut request, spec.name.split('|').count(), &keywords, &mut random);
                }
            }
            requests.push(request);
        }
    }
    requests
}

/// Removes, inserts, replaces or changes the case of an argument that follows the command's name.
fn damage(request: &mut Request, name_len: usize, keywords: &[&String], random: &mut Random) {
    let at = random.rng.usize(name_len..=request.len());
    let keyword = random.rng.choice(keywords);
    let odd = match keyword {
        Some(keyword) if random.one_in(3) => (*keyword).clone(),
        _ => random.pick(&ODD_ARGUMENTS),
    };
    let odd = odd.into_bytes();

    match random.rng.usize(..8) {
        _ if at == request.len() => request.push(odd),
        0 => drop(request.remove(at)),
        1 => drop(request.pop()),
        2 => request.insert(at, odd),
        3 => {
            for argument in request {
                argument.make_ascii_lowercase();
            }
        }
        _ => request[at] = odd,
    }
}

fn tokens(template: &str) -> Vec<String> {
    let mut spaced = template.replace("{{", "«").replace("}}", "»");
    for symbol in "()[]{}«»|".chars() {
        spaced = spaced.replace(symbol, &format!(" {symbol} "));
    }
    spaced.split_whitespace().map(str::to_owned).collect()
}

/// Splits the tokens after an opening bracket into the alternatives inside the brackets and the tokens after them.
fn alternatives(tokens: &[String]) -> (Vec<&[String]>, &[String]) {
    let mut found = Vec::new();
    let mut start = 0;
    let mut depth = 0;
    for (at, token) in tokens.iter().enumerate() {
        match &token[..] {
            "(" | "[" | "{" | "«" => depth += 1,
            ")" | "]" | "}" | "»" if depth > 0 => depth -= 1,
            ")" | "]" | "}" | "»" => {
                found.push(&tokens[start..at]);
                return (found, &tokens[at + 1..]);
            }
            "|" if depth == 0 => found.push(&tokens[std::mem::replace(&mut start, at + 1)..at]),
            _ => {}
        }
    }
    panic!("a bracket is not closed in {tokens:?}")
}

fn expand(mut tokens: &[String], family: &Family, random: &mut Random, request: &mut Request) {
    while let Some(token) = tokens.split_off_first() {
        let repetitions = match &token[..] {
            "(" => 1,
            "[" => usize::from(random.one_in(3)),
            "{" => random.rng.usize(1..=3),
            "«" => random.rng.usize(1..=random.size),
            _ => {
                let argument = match token.strip_prefix('<').and_then(|name| name.strip_suffix('>')) {
                    Some(name) => (family.argument)(name, random).unwrap_or_else(|| random.argument(name)),
                    None => token.clone(),
                };
                request.push(argument.strip_prefix(HEX_PREFIX).map_or_else(|| argument.as_bytes().to_vec(), from_hex));
                continue;
            }
        };

        let (choices, rest) = alternatives(tokens);
        tokens = rest;
        for _ in 0..repetitions {
            expand(choices[random.rng.usize(..choices.len())], family, random, request);
        }
    }
}
