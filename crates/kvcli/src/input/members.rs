//! Parses the arguments of `add`, `remove` and `members`, and those of `incr` for a member.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;

use kvd_client::{Amount, Bytes, End, Key, Member, PopOptions, ValueType};

use super::modify::{key_and_more, value};
use super::{Files, name};
use crate::escape::{EscapeStyle, unescape};
use crate::exit::Failure;
use crate::flags::{Add, CollectionType, Incr, Pop, Remove};
use crate::words::{ArgKind, Word};

/// Returns the key and the values that follow it. `usage` is the hint if there are no values.
fn key_and_values(words: &[Word], files: &mut Files, usage: &str) -> Result<(Key<'static>, Vec<Bytes>), Failure> {
    let (key, rest) = key_and_more(words)?;
    if rest.is_empty() {
        return Err(Failure::usage("expected at least one member after the key").hint(usage));
    }

    let mut values = Vec::new();
    for word in &rest {
        values.push(Bytes::from(value(word, files)?));
    }
    Ok((key, values))
}

/// Returns the key, the type and the members of `add`.
pub(crate) fn new_members(add: &Add, files: &mut Files) -> Result<(Key<'static>, ValueType, Vec<Member>), Failure> {
    if add.front && add.collection_type != CollectionType::List {
        return Err(Failure::usage("--front works only with --type list"));
    }

    let (key, values) = key_and_values(&add.words.0, files, "use kvcli add --type TYPE KEY VALUE...")?;
    let pairs = |form: &str| match values.as_chunks() {
        (pairs, []) => Ok(pairs.iter().cloned().map(|[first, second]| (first, second))),
        _ => Err(Failure::usage(format!("expected pairs of {form} after the key, found an odd number of arguments"))),
    };

    let has_fields = matches!(add.collection_type, CollectionType::Hash | CollectionType::Stream);
    let is_assignment = |Word { form, text }: &Word| {
        *form == ArgKind::KeyMembers
            && text.iter().position(|byte| *byte == b'=').is_some_and(|at| at > 0 && text.last() != Some(&b'='))
    };
    if has_fields && key_and_more(&add.words.0)?.1.into_iter().all(is_assignment) {
        return Err(Failure::usage("separate each field from its value with a space instead of `=`, as in `name Ada`")
            .hint("to store a field and a value that both contain `=`, pass one of them with --value"));
    }

    let field = |(field, value)| Member::Field { field, value, expires_at_ms: None };
    let (value_type, members) = match add.collection_type {
        CollectionType::Set => (ValueType::Set, values.iter().cloned().map(Member::Value).collect()),
        CollectionType::List => (ValueType::List, values.iter().cloned().map(Member::Value).collect()),
        CollectionType::Hash => (ValueType::Hash, pairs("FIELD VALUE")?.map(field).collect()),
        CollectionType::Zset => (ValueType::SortedSet, pairs("VALUE SCORE")?.map(scored).collect::<Result<_, _>>()?),
        CollectionType::Stream => {
            (ValueType::Stream, vec![Member::Entry { id: None, fields: pairs("FIELD VALUE")?.collect() }])
        }
    };
    Ok((key, value_type, members))
}

fn scored((value, text): (Bytes, Bytes)) -> Result<Member, Failure> {
    let score = str::from_utf8(&text).ok().and_then(|text| text.parse::<f64>().ok()).filter(|score| !score.is_nan());
    score.map(|score| Member::Scored { value, score }).ok_or_else(|| {
        Failure::usage(format!("expected a score, found `{}`", name(&text)))
            .hint("put each value before its score: kvcli add --type zset KEY VALUE SCORE")
    })
}

/// Returns the options of a `pop` from `key`.
pub(crate) fn pop_options(pop: &Pop, key: &Key<'_>) -> Result<PopOptions, Failure> {
    let destination = pop.to.as_ref().map(|text| unescape(text.as_bytes(), EscapeStyle::Argument)).transpose();
    let destination = destination.map_err(|reason| Failure::usage(format!("--to: {reason}")))?;
    if destination.as_deref() == Some(key.as_bytes()) {
        return Err(Failure::usage("the source and the destination are the same key").hint("name another list in --to"));
    }

    let mut options = PopOptions::default();
    options.count = Some(pop.count.into());
    options.end = pop.back.then_some(End::Back);
    options.wait = pop.wait.unwrap_or_default();
    options.to = destination;
    options.to_end = pop.to_front.then_some(End::Front);
    Ok(options)
}

/// Returns the name that `members --name` selects.
pub(crate) fn member_name(text: &OsStr) -> Result<Vec<u8>, Failure> {
    unescape(text.as_bytes(), EscapeStyle::Argument).map_err(|reason| Failure::usage(format!("--name: {reason}")))
}

/// Returns the key and the names of `remove`.
pub(crate) fn removed_members(remove: &Remove, files: &mut Files) -> Result<(Key<'static>, Vec<Bytes>), Failure> {
    key_and_values(&remove.words.0, files, "use kvcli remove KEY NAME...; to delete a whole key, use kvcli delete KEY")
}

/// The arguments of `incr --field` or `incr --member`.
pub(crate) struct MemberIncrement {
    pub(crate) key: Key<'static>,
    pub(crate) value_type: ValueType,
    pub(crate) name: Vec<u8>,
    pub(crate) by: Amount,
}

/// Returns `None` if `incr` names neither a field nor a member, and therefore increments a string.
pub(crate) fn member_increment(incr: &Incr) -> Result<Option<MemberIncrement>, Failure> {
    let (flag, value_type, escaped_name) = match (&incr.field, &incr.member) {
        (Some(field), _) => ("--field", ValueType::Hash, field),
        (None, Some(member)) => ("--member", ValueType::SortedSet, member),
        (None, None) => return Ok(None),
    };
    let member_name = unescape(escaped_name.as_bytes(), EscapeStyle::Argument)
        .map_err(|reason| Failure::usage(format!("{flag}: {reason}")))?;

    let (key, rest) = key_and_more(&incr.words.0)?;
    let by = match rest[..] {
        [] => Amount::Integer(1),
        [by] => str::from_utf8(&by.text).ok().and_then(Amount::parse).ok_or_else(|| {
            Failure::usage(format!("expected a finite number, found `{}`", name(&by.text)))
                .hint(format!("use kvcli incr KEY 2.5 {flag} NAME"))
        })?,
        _ => return Err(Failure::usage("incr takes one key and one number")),
    };
    Ok(Some(MemberIncrement { key, value_type, name: member_name, by }))
}
