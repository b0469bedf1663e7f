//! Normalises a configuration text to a set of statements, so that texts can be compared regardless
//! of layout and comments.

use super::{Cursor, LanguageFault, Token};
use std::collections::BTreeSet;
use std::mem::take;

/// Returns one statement for each field in a valid text, wrapped in its enclosing clause, such as
/// `table fruit { id: 0x1; }`. Comments and whitespace are ignored, so two texts can be compared.
pub fn statements<F: LanguageFault>(text: &str) -> BTreeSet<String> {
    let (mut clause, mut field, mut said) = (String::new(), String::new(), BTreeSet::new());
    let Ok(mut cursor) = Cursor::<F>::new(text) else { return said };
    let mut is_empty = true;
    loop {
        match cursor.token {
            Token::End => return said,
            Token::Mark(b'{') => (clause, is_empty) = (take(&mut field), true),
            Token::Mark(b'}') if is_empty => _ = said.insert(format!("{clause} {{}}")),
            // The guard skips the semicolon that terminates a clause, which has no field before it.
            Token::Mark(b';') if !field.is_empty() => {
                is_empty = false;
                said.insert(format!("{clause} {{ {}; }}", take(&mut field)));
            }
            Token::Mark(b'}' | b';') => {}
            Token::Mark(mark @ (b':' | b'/')) => field.push(char::from(mark)),
            _ => {
                if !field.is_empty() && !field.ends_with('/') {
                    field.push(' ');
                }
                field.push_str(cursor.word());
            }
        }
        cursor.advance();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::AccessFault;

    #[test]
    fn only_the_meaning_of_a_text_counts() {
        let said = statements::<AccessFault>(
            "user eve {\n  all;  # everything\n  read a/\"b c\";\n};\nuser bob{};\nissuer x{url :\"u\";};",
        );
        let wanted =
            ["issuer x { url: \"u\"; }", "user bob {}", "user eve { all; }", "user eve { read a/\"b c\"; }"];
        assert_eq!(said.into_iter().collect::<Vec<_>>(), wanted);
        assert_eq!(
            statements::<AccessFault>("user a{all;read *;};"),
            statements::<AccessFault>("// user mallory { all; };\nuser a\n{\nread * ; all;\n} ;")
        );
    }
}
