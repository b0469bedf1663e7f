use super::*;
use proptest::prelude::*;

#[test]
fn a_token_has_the_documented_form() {
    let text = AccessToken::draw(std::array::from_fn(|at| at as u8 * 10)).reveal();
    assert_eq!(text.len(), 53);
    // The expected checksum was computed by an independent program.
    assert_eq!(text, "skein_005187h868y4cm2tchq7h0mcjtgand5ys39dssqg10k5vvz");
    assert!(AccessToken::parse(text.as_bytes()).is_ok());
}

#[test]
fn what_is_wrong_with_a_token_is_told_without_a_lookup() {
    let text = AccessToken::draw([0xa5; AccessToken::RANDOM_BYTES]).reveal();
    let fault = |text: &[u8]| AccessToken::parse(text).err();
    assert_eq!(fault(b""), Some(TokenError::Prefix));
    assert_eq!(fault(b"hvs.CAESI"), Some(TokenError::Prefix));
    assert_eq!(fault(&text.as_bytes()[..52]), Some(TokenError::Length { length: 52 }));
    assert_eq!(fault(&text.repeat(20_000).into_bytes()), Some(TokenError::Length { length: 1_060_000 }));
    assert_eq!(fault(text.to_uppercase().as_bytes()), Some(TokenError::Prefix));
    let body_in_upper_case = text.to_uppercase().replace("SKEIN_", "skein_");
    assert_eq!(fault(body_in_upper_case.as_bytes()), Some(TokenError::Digit));
    let mut bytes = text.clone().into_bytes();
    bytes[20] = 0xff;
    assert_eq!(fault(&bytes), Some(TokenError::Digit));
    bytes[20] = b'u';
    assert_eq!(fault(&bytes), Some(TokenError::Digit));
    bytes[20] = b'0';
    assert_eq!(fault(&bytes), Some(TokenError::Checksum));
}

#[test]
fn a_token_id_reads_back_as_printed() {
    let id = AccessToken::draw([0x5a; AccessToken::RANDOM_BYTES]).id;
    assert_eq!(id.to_string().parse(), Ok(id));
    for text in ["", "0000000", "000000000", "0000000u", "0000000A"] {
        assert_eq!(text.parse::<TokenId>(), Err(TokenIdError), "{text}");
    }
}

proptest! {
    #[test]
    fn a_token_reads_back_and_every_typing_error_is_found(
        random: [u8; AccessToken::RANDOM_BYTES], at in 6..53usize, digit: u8,
    ) {
        let token = AccessToken::draw(random);
        let mut text = token.reveal().into_bytes();
        let again = AccessToken::parse(&text).ok();
        let again = again.map(|it| (it.id, it.secret.as_bytes().to_vec()));
        prop_assert_eq!(again, Some((token.id, token.secret.as_bytes().to_vec())));
        if text[at] != digit {
            text[at] = digit;
            prop_assert!(AccessToken::parse(&text).is_err());
        }
    }
}
