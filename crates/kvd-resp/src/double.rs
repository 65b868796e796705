//! Formats floating-point numbers as Redis 7.4 does.
//!
//! Redis uses Grisu2 (Loitsch 2010). Its digits always parse back to the same number, but they are not always the shortest or
//! the closest such digits, so they can differ from those of the standard library.

/// The largest magnitude up to which all digits of an integer are printed.
const INTEGER_MAX: f64 = (1_u64 << 62) as f64;

/// The decimal exponent of the first cached power of ten, and the distance between the exponents.
const POWER_FIRST: i32 = -348;
const POWER_STEP: i32 = 8;

/// The number `significand * 2^exponent`.
#[derive(Clone, Copy)]
struct Binary {
    significand: u64,
    exponent: i32,
}

static POWERS: [Binary; 87] = {
    let mut powers = [Binary { significand: 0, exponent: 0 }; 87];
    let mut at = 0;
    while at < powers.len() {
        powers[at] = power_of_ten(POWER_FIRST + POWER_STEP * at as i32);
        at += 1;
    }
    powers
};

/// Returns a power of ten, rounded to 64 bits. The calculation keeps 120 bits, so its own rounding errors do not show.
const fn power_of_ten(mut power: i32) -> Binary {
    let mut wide = 1_u128 << 119;
    let mut exponent = -119;
    while power != 0 {
        if power > 0 {
            wide *= 10;
        } else {
            wide = (wide << 4) / 10;
            exponent -= 4;
        }

        let excess = 8 - wide.leading_zeros();
        wide >>= excess;
        exponent += excess as i32;
        power -= power.signum();
    }
    Binary { significand: ((wide + (1 << 55)) >> 56) as u64, exponent: exponent + 56 }
}

/// Returns the digits of a positive, finite number, and the power of ten of the last digit.
fn grisu2(number: f64) -> (u64, i32) {
    const HIDDEN_BIT: u64 = 1 << 52;
    let (significand, exponent) = match (number.to_bits() % HIDDEN_BIT, (number.to_bits() >> 52) as i32) {
        (fraction, 0) => (fraction, -1074),
        (fraction, biased) => (fraction + HIDDEN_BIT, biased - 1075),
    };

    // Every value between `lower` and `upper` parses to `number`. The gap below a power of two is half as wide.
    let exact = significand << 2;
    let gap_below = if significand == HIDDEN_BIT { 1 } else { 2 };
    let shift = (exact + 2).leading_zeros();
    let exponent = exponent - 2 - shift as i32;

    // Multiply by a power of ten that leaves 32 to 60 bits after the binary point.
    let fraction_bits = |at: usize| -(exponent + POWERS[at].exponent + 64);
    let estimate = (f64::from(-(exponent + 87)) * std::f64::consts::LOG10_2) as i32;
    let mut at = ((estimate - POWER_FIRST) / POWER_STEP) as usize;
    while fraction_bits(at) > 60 {
        at += 1;
    }
    let scale =
        |value: u64| ((u128::from(value << shift) * u128::from(POWERS[at].significand) + (1 << 63)) >> 64) as u64;
    let lower = scale(exact - gap_below) + 1;
    let upper = scale(exact + 2) - 1;
    let exact = scale(exact);

    // Take digits from `upper` until the remainder is within the interval.
    let bits = fraction_bits(at);
    let mut width = upper - lower;
    let mut distance = upper - exact;
    let mut digits = upper >> bits;
    let mut unit = 1_u64 << bits;
    let mut remainder = upper & (unit - 1);
    let mut power = 0;
    if remainder <= width {
        while digits >= 10 && remainder + digits % 10 * unit <= width {
            remainder += digits % 10 * unit;
            digits /= 10;
            unit *= 10;
            power += 1;
        }
    } else {
        while remainder >= width {
            width *= 10;
            distance *= 10;
            remainder *= 10;
            digits = digits * 10 + (remainder >> bits);
            remainder &= unit - 1;
            power -= 1;
        }
    }

    // Lower the last digit for as long as that brings the digits closer to the number.
    while remainder < distance && width - remainder >= unit && distance - remainder > unit / 2 {
        digits -= 1;
        remainder += unit;
    }
    (digits, power - POWER_FIRST - POWER_STEP * at as i32)
}

/// Calls `write` with the text of `number`.
pub fn format(number: f64, write: impl FnOnce(&[u8])) {
    let sign = if number.is_sign_negative() { "-" } else { "" };
    let magnitude = number.abs();

    if number.is_nan() {
        write(b"nan");
    } else if number.is_infinite() || number == 0.0 && number.is_sign_negative() {
        write(number.to_string().as_bytes());
    } else if magnitude <= INTEGER_MAX && number as i64 as f64 == number {
        write(itoa::Buffer::new().format(number as i64).as_bytes());
    } else {
        let (digits, power) = grisu2(magnitude);
        let mut text = Text { bytes: [0; _], len: 0 };
        text.push(sign);
        arrange(&mut text, itoa::Buffer::new().format(digits), power);
        write(&text.bytes[..text.len]);
    }
}

/// The text of a number, on the stack.
struct Text {
    bytes: [u8; 40],
    len: usize,
}

impl Text {
    #[inline]
    fn push(&mut self, part: &str) {
        self.bytes[self.len..][..part.len()].copy_from_slice(part.as_bytes());
        self.len += part.len();
    }
}

/// Writes `digits` with zeros, a decimal point or an exponent. `power` is the power of ten of the last digit.
fn arrange(text: &mut Text, digits: &str, power: i32) {
    let whole_len = digits.len() as i32 + power;
    let zeros = |count: i32| &"0000000"[..count.unsigned_abs() as usize];
    let is_plain = (-6..=7).contains(&power) || power < 0 && (whole_len - 1).abs() < 4;

    if !is_plain {
        let (first, rest) = digits.split_at(1);
        text.push(first);
        text.push(if rest.is_empty() { "" } else { "." });
        text.push(rest);
        text.push(if whole_len > 0 { "e+" } else { "e" });
        text.push(itoa::Buffer::new().format(whole_len - 1));
    } else if power >= 0 {
        text.push(digits);
        text.push(zeros(power));
    } else if whole_len <= 0 {
        text.push("0.");
        text.push(zeros(whole_len));
        text.push(digits);
    } else {
        let (whole, fraction) = digits.split_at(whole_len as usize);
        text.push(whole);
        text.push(".");
        text.push(fraction);
    }
}
