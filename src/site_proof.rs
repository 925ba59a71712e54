//! The proof that a server has the same database cluster as this one. All its physical copies share
//! a secret: the random bytes in `pg_control` that PostgreSQL calls the mock authentication nonce.

use ring::hmac;

use crate::text::hex;

/// The proof for a challenge; it and the nonce are hexadecimal. It includes a statement, such as
/// the addresses of the site's servers, so whoever only passes it on cannot change that.
pub fn of(nonce: &str, challenge: &str, statement: &str) -> String {
    let message = format!("pgraft site\0{statement}\0{challenge}");
    hex(hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, nonce.as_bytes()), message.as_bytes())
        .as_ref())
}

/// Begins a question for the generation of a site.
const QUESTION: &str = "pgraft-generation:";

/// The question for the generation of a site. It proves that the sender has the nonce.
pub fn question(nonce: &str, challenge: &str) -> String {
    format!("{QUESTION}{challenge}:{}", of(nonce, challenge, QUESTION))
}

/// If `text` contains a correctly signed [`question`], returns its challenge.
pub fn challenge_in<'a>(nonce: &str, text: &'a str) -> Option<&'a str> {
    let (challenge, _) = text.split_once(QUESTION)?.1.split_once(':')?;
    text.contains(&question(nonce, challenge)).then_some(challenge)
}

/// The answer to a [`question`]. `sites` are the names of the site that answers and of its partner.
pub fn answer(nonce: &str, challenge: &str, sites: [&str; 2], generation: u64) -> String {
    format!("{generation} {}", of(nonce, challenge, &format!("{generation}\n{}", sites.join("\n"))))
}

/// The generation in a valid [`answer`].
pub fn generation_in(nonce: &str, challenge: &str, sites: [&str; 2], text: &str) -> Option<u64> {
    let generation = text.split_once(' ')?.0.parse().ok()?;
    (text == answer(nonce, challenge, sites, generation)).then_some(generation)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_question_with_the_nonce_is_valid() {
        let message = format!("ungültiger Wert: »{}«", question("aa", "01"));
        assert_eq!(challenge_in("aa", &message), Some("01"));
        assert_eq!(challenge_in("bb", &message), None);
        assert_eq!(challenge_in("aa", &message.replace(":01:", ":02:")), None);
    }

    #[test]
    fn an_answer_is_valid_for_one_question_and_one_pair_of_sites() {
        let sites = ["west", "east"];
        let text = answer("aa", "01", sites, 7);
        assert_eq!(generation_in("aa", "01", sites, &text), Some(7));
        assert_eq!(generation_in("bb", "01", sites, &text), None);
        assert_eq!(generation_in("aa", "02", sites, &text), None);
        assert_eq!(generation_in("aa", "01", ["east", "west"], &text), None);
        assert_eq!(generation_in("aa", "01", sites, &format!("1{text}")), None);
        let detached = answer("aa", "01", ["west", ""], 7);
        assert_eq!(generation_in("aa", "01", sites, &detached), None);
    }
}
