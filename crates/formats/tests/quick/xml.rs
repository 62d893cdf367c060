use serde_json::{Value, json};
use tenure_codec::conversion::Converter;

fn convert(message: impl AsRef<[u8]>) -> Result<Value, String> {
    let json = crate::converter(json!("xml"), json!({})).convert(message.as_ref(), None).map_err(|error| error.0)?;
    Ok(serde_json::from_str(&json).unwrap())
}

#[test]
fn html_entities_and_bare_ampersands_are_read_in_text_and_in_attributes() {
    for (written, expected) in [
        ("a&nbsp;b&euro;&hellip;", "a\u{a0}b€…"),
        ("&Scaron;&oelig;&alpha;&Afr;&NotEqualTilde;", "Šœα𝔄≂\u{338}"),
        ("&amp;nbsp; &lt;&#228;&#xe4;&AMP;", "&nbsp; <ää&"),
        ("Q&A && more &", "Q&A && more &"),
        ("/p?a=1&copy=2&b=3;c&amp;d", "/p?a=1&copy=2&b=3;c&d"),
        ("AT&T; R & D; &; &#; &#0; &#xd83d;", "AT&T; R & D; &; &#; &#0; &#xd83d;"),
    ] {
        let converted = convert(format!("<a b='{written}'>{written}</a>"));
        assert_eq!(converted, Ok(json!({ "a": { "@b": expected, "#text": expected } })));
    }
    assert_eq!(convert("<a><![CDATA[&nbsp;&]]></a>"), Ok(json!({ "a": "&nbsp;&" })));
    assert_eq!(convert("<a b='1\r\n2\t3&#10;4'/>"), Ok(json!({ "a": { "@b": "1 2 3\n4" } })));
}

#[test]
fn an_entity_whose_value_depends_on_the_doctype_is_never_guessed() {
    let doctype = r#"<!DOCTYPE a SYSTEM "a.dtd" [<!ENTITY nbsp "&#160;"> <!ENTITY copy 'Acme'> <!ENTITY own "x">]>"#;
    assert_eq!(convert(format!("{doctype}<a>1&nbsp;&euro; R & D;</a>")), Ok(json!({ "a": "1\u{a0}€ R & D;" })));
    for name in ["copy", "own", "external"] {
        for element in [format!("<a>&{name};</a>"), format!("<a b='&{name};'/>")] {
            let error = convert(format!("{doctype}{element}")).unwrap_err();
            assert!(error.contains(&format!("&{name}; is not supported")), "{error}");
        }
    }
}

#[test]
fn utf16_and_utf32_are_read_in_both_byte_orders_with_or_without_a_mark() {
    let encoders: [fn(&str) -> Vec<u8>; 4] = [
        |text| text.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        |text| text.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        |text| text.chars().flat_map(|it| u32::from(it).to_le_bytes()).collect(),
        |text| text.chars().flat_map(|it| u32::from(it).to_be_bytes()).collect(),
    ];
    for encode in encoders {
        for start in ["", "\n", "\u{feff}", "<?xml version='1.0' encoding='UTF-16'?>"] {
            for text in ["plain", "Käse 𝔄"] {
                let message = encode(&format!("{start}<a>{text}</a>"));
                assert_eq!(convert(&message), Ok(json!({ "a": text })), "{message:?}");
                assert!(convert(&message[..message.len() - 1]).unwrap_err().contains("not valid UTF-"));
            }
        }
    }
}
