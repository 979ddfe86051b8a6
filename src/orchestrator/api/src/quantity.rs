//! Resource quantities: `100m`, `1.5`, `128Mi`, `1e3`.

/// A resource quantity with nano precision.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Quantity {
    nanos: i128,
}

const NANOS: i128 = 1_000_000_000;
/// Binary suffixes and their powers of two, largest first.
const BINARY: [(&str, u32); 6] =
    [("Ei", 60), ("Pi", 50), ("Ti", 40), ("Gi", 30), ("Mi", 20), ("Ki", 10)];
/// Decimal suffixes and their powers of ten.
const DECIMAL: [(&str, i32); 9] = [
    ("E", 18),
    ("P", 15),
    ("T", 12),
    ("G", 9),
    ("M", 6),
    ("k", 3),
    ("m", -3),
    ("u", -6),
    ("n", -9),
];

impl Quantity {
    /// Creates a quantity from milli-units.
    #[must_use]
    pub fn from_milli(milli: i64) -> Self {
        Self { nanos: i128::from(milli) * (NANOS / 1000) }
    }

    /// Creates a quantity from whole units.
    #[must_use]
    pub fn from_units(units: i64) -> Self {
        Self { nanos: i128::from(units) * NANOS }
    }

    /// Parses a quantity. Returns `None` if it is invalid.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let digits = text.find(|ch: char| !(ch.is_ascii_digit() || "+-.".contains(ch)));
        let (number, suffix) = text.split_at(digits.unwrap_or(text.len()));
        let (sign, number) = match number.strip_prefix('-') {
            Some(rest) => (-1, rest),
            None => (1, number.strip_prefix('+').unwrap_or(number)),
        };
        let (integer, fraction) = number.split_once('.').unwrap_or((number, ""));
        if integer.is_empty() && fraction.is_empty() || number.contains(['+', '-']) {
            return None;
        }
        let fraction = fraction.get(..fraction.len().min(15))?;
        let digits: i128 = format!("0{integer}{fraction}").parse().ok()?;
        let decimals = i32::try_from(fraction.len()).ok()?;
        let nanos = if let Some((_, power)) = BINARY.iter().find(|(name, _)| *name == suffix) {
            let scaled = digits.checked_mul(1 << power)?.checked_mul(NANOS)?;
            div_ceil(scaled, 10_i128.checked_pow(decimals.unsigned_abs())?)
        } else {
            let power = match DECIMAL.iter().find(|(name, _)| *name == suffix) {
                Some((_, power)) => *power,
                None if suffix.is_empty() => 0,
                None => suffix.strip_prefix(['e', 'E'])?.parse().ok()?,
            };
            let power = power.checked_add(9 - decimals)?;
            let factor = 10_i128.checked_pow(power.unsigned_abs())?;
            if power >= 0 { digits.checked_mul(factor)? } else { div_ceil(digits, factor) }
        };
        Some(Self { nanos: sign * nanos })
    }

    /// Returns the canonical form, e.g. `500m` for `0.5` and `1Gi` for `1024Mi`, preserving the
    /// suffix style. Returns `None` for an invalid quantity.
    #[must_use]
    pub fn canonical(text: &str) -> Option<String> {
        let nanos = Self::parse(text)?.nanos;
        if nanos == 0 {
            return Some("0".to_owned());
        }
        let suffix = text.trim_start_matches(|ch: char| ch.is_ascii_digit() || "+-.".contains(ch));
        let is_binary = BINARY.iter().any(|(name, _)| *name == suffix);
        // Small and fractional values have no binary form.
        if is_binary && nanos % NANOS == 0 && nanos.abs() >= 1024 * NANOS {
            return Some(Self { nanos }.format(true));
        }
        let (mut digits, mut power) = (nanos, -9);
        while digits % 1000 == 0 && power < 18 {
            (digits, power) = (digits / 1000, power + 3);
        }
        // Any other multi-character suffix is an exponent.
        if suffix.len() > 1 && !is_binary {
            let exponent = if power == 0 { String::new() } else { format!("e{power}") };
            return Some(format!("{digits}{exponent}"));
        }
        let name =
            DECIMAL.iter().find(|(_, exponent)| *exponent == power).map_or("", |(name, _)| name);
        Some(format!("{digits}{name}"))
    }

    /// Returns the Kubernetes error message for an invalid quantity.
    #[must_use]
    pub fn parse_error(text: &str) -> &'static str {
        let rest = text.trim_start_matches(['+', '-']);
        let rest = rest.trim_start_matches(|ch: char| ch.is_ascii_digit() || ch == '.');
        let end = rest.trim_start_matches(|ch| "eEinumkKMGTP".contains(ch));
        let end = end.strip_prefix(['+', '-']).unwrap_or(end);
        if !rest.is_empty() && end.bytes().all(|ch| ch.is_ascii_digit()) {
            "unable to parse quantity's suffix"
        } else {
            "quantities must match the regular expression '^([+-]?[0-9.]+)([eEinumkKMGTP]*[-+]?[0-9]*)$'"
        }
    }

    /// Returns the value in whole units, rounded up.
    #[must_use]
    pub fn value(self) -> i64 {
        i64::try_from(div_ceil(self.nanos, NANOS)).unwrap_or(i64::MAX)
    }

    /// Returns the value in milli-units, rounded up. Used for CPU.
    #[must_use]
    pub fn milli(self) -> i64 {
        i64::try_from(div_ceil(self.nanos, NANOS / 1000)).unwrap_or(i64::MAX)
    }

    /// Returns whether the quantity is negative.
    #[must_use]
    pub fn is_negative(self) -> bool {
        self.nanos < 0
    }

    /// Subtracts `other`, saturating at zero.
    #[must_use]
    pub fn saturating_sub(self, other: Self) -> Self {
        Self { nanos: self.nanos.saturating_sub(other.nanos).max(0) }
    }

    /// Adds `other`, saturating on overflow.
    #[must_use]
    pub fn saturating_add(self, other: Self) -> Self {
        Self { nanos: self.nanos.saturating_add(other.nanos) }
    }

    /// Formats the quantity in its shortest form. `binary` selects binary suffixes, as used for
    /// memory.
    #[must_use]
    pub fn format(self, binary: bool) -> String {
        if binary && self.nanos != 0 && self.nanos % NANOS == 0 {
            let value = self.nanos / NANOS;
            let suffix = BINARY.iter().find(|(_, power)| value % (1 << power) == 0);
            return suffix
                .map_or(value.to_string(), |(name, power)| format!("{}{name}", value >> power));
        }
        if self.nanos % NANOS == 0 {
            return (self.nanos / NANOS).to_string();
        }
        format!("{}m", div_ceil(self.nanos, NANOS / 1000))
    }
}

fn div_ceil(number: i128, divisor: i128) -> i128 {
    number.div_euclid(divisor) + i128::from(number.rem_euclid(divisor) != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_all_formats() {
        for (text, milli) in [
            ("100m", 100),
            ("1", 1000),
            ("0.5", 500),
            (".5", 500),
            ("1.5Ki", 1_536_000),
            ("1e3", 1_000_000),
            ("2E", 2_000_000_000_000_000_000_000_i128),
            ("1k", 1_000_000),
            ("100u", 1),
            ("-1", -1000),
        ] {
            let parsed = Quantity::parse(text).unwrap();
            assert_eq!(i128::from(parsed.milli()), milli.min(i64::MAX.into()), "{text}");
        }
        for invalid in ["", "m", "1x", "1.2.3x", "--1", "1 Gi", "ten"] {
            assert_eq!(Quantity::parse(invalid), None, "{invalid}");
        }
    }

    #[test]
    fn canonicalizes_input() {
        for (input, expected) in [
            ("0.5", "500m"),
            ("1000m", "1"),
            ("1024Mi", "1Gi"),
            ("1.5Gi", "1536Mi"),
            ("0.5Ki", "512"),
            ("1000M", "1G"),
            ("1500M", "1500M"),
            ("1000", "1k"),
            ("1e3", "1e3"),
            ("12e6", "12e6"),
            ("0Mi", "0"),
            ("-1000m", "-1"),
            ("+1.50", "1500m"),
            ("100000Ei", "100000Ei"),
        ] {
            assert_eq!(Quantity::canonical(input).as_deref(), Some(expected), "{input}");
            assert_eq!(
                Quantity::canonical(expected).as_deref(),
                Some(expected),
                "{expected} is canonical"
            );
        }
        assert_eq!(Quantity::parse_error("100mi"), "unable to parse quantity's suffix");
        assert!(Quantity::parse_error("1GB").starts_with("quantities must match"));
    }

    #[test]
    fn compares_and_formats() {
        assert_eq!(Quantity::parse("1000m"), Quantity::parse("1"));
        let text = |text, binary| Quantity::parse(text).unwrap().format(binary);
        assert_eq!(text("1024Mi", true), "1Gi");
        assert_eq!((text("1500m", false), text("2000m", false)), ("1500m".into(), "2".into()));
        assert_eq!(text("0", true), "0");
    }
}
