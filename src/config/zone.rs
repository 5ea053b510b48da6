//! The label of a failure domain.

use std::sync::Arc;

use super::{ConfigError, input};

/// The maximum length of a label, in bytes. It fits any DNS name.
const MAX_LEN: usize = 255;

/// A valid value of [`Config::zone`](super::Config#structfield.zone).
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Zone(Arc<str>);

impl Zone {
    /// Refuses the common invisible characters, because two labels that only look equal would put both replicas in one
    /// zone. The rarer ones are accepted, because running nodes may have them; see [`Zone::folded`].
    pub(crate) fn new(label: &str) -> Result<Self, ConfigError> {
        let refuse = |given, allowed| Err(ConfigError::OutOfRange { option: "zone", given, allowed });
        if label.is_empty() || label.len() > MAX_LEN {
            return refuse(format!("{} bytes long", label.len()), format!("1 to {MAX_LEN} bytes"));
        }
        if input::find_invisible(label).is_some() {
            let allowed = "a label without surrounding whitespace or invisible characters";
            return refuse(format!("{label:?}"), allowed.into());
        }
        Ok(Self(label.into()))
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the label for a log line: in quotes, and with each special or invisible character escaped.
    pub(crate) fn quoted(&self) -> String {
        let mut quoted = String::new();
        // `Debug` leaves the invisible letters as they are, such as the Hangul filler.
        for c in format!("{:?}", self.0).chars() {
            if is_default_ignorable(c) {
                quoted.extend(c.escape_unicode());
            } else {
                quoted.push(c);
            }
        }
        quoted
    }

    /// Returns the label without case and invisible characters, and with one kind of space. Labels with the same folded
    /// form are probably meant to be one zone.
    pub(crate) fn folded(&self) -> String {
        let visible: String = self.0.chars().filter(|c| !is_default_ignorable(*c)).collect();
        let words: Vec<&str> = visible.split_whitespace().collect();
        // Each direction alone leaves some pairs apart, such as "ß" and "SS".
        words.join(" ").to_lowercase().to_uppercase()
    }

    /// Returns `true` if the label has the syntax of a variable or a placeholder, such as `${ZONE}`, `$(ZONE)`,
    /// `$ZONE`, `{{ zone }}`, `<zone>` or `%ZONE%`.
    pub(crate) fn looks_unexpanded(&self) -> bool {
        let begins_variable = |c: char| c.is_ascii_alphabetic() || matches!(c, '_' | '{' | '(');
        let has_variable = self.0.split('$').skip(1).any(|rest| rest.starts_with(begins_variable));
        let encloses = |(open, close)| self.0.split_once(open).is_some_and(|(_, rest)| rest.contains(close));
        has_variable || [('{', '}'), ('<', '>'), ('%', '%'), ('`', '`')].into_iter().any(encloses)
    }
}

/// Returns `true` for Unicode's `Default_Ignorable_Code_Point`s, which are not displayed.
fn is_default_ignorable(c: char) -> bool {
    matches!(
        c,
        '\u{ad}'
            | '\u{34f}'
            | '\u{61c}'
            | '\u{115f}'..='\u{1160}'
            | '\u{17b4}'..='\u{17b5}'
            | '\u{180b}'..='\u{180f}'
            | '\u{200b}'..='\u{200f}'
            | '\u{202a}'..='\u{202e}'
            | '\u{2060}'..='\u{206f}'
            | '\u{3164}'
            | '\u{fe00}'..='\u{fe0f}'
            | '\u{feff}'
            | '\u{ffa0}'
            | '\u{fff0}'..='\u{fff8}'
            | '\u{1bca0}'..='\u{1bca3}'
            | '\u{1d173}'..='\u{1d17a}'
            | '\u{e0000}'..='\u{e0fff}'
    )
}
