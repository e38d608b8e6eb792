use hearthdb_api::columns::{ColumnInfo, ColumnType, Notation};

use super::{Ambiguity, BytesFormat, DecimalMark, Source, Spelling, TimeFormat, convert};

fn column(r#type: ColumnType, notation: Notation) -> ColumnInfo {
    ColumnInfo { notation: Some(notation), ..r#type.into() }
}

/// Asserts that each of `texts`, as a cell and as a JSON string, becomes `expected`, which then stays.
fn assert_converts(column: &ColumnInfo, spelling: Spelling, texts: &[&str], expected: &str) {
    for text in texts {
        let string = serde_json::json!(text).to_string();
        for source in [Source::Text(text), Source::Json(&string)] {
            assert_eq!(convert(column, source, &spelling).as_deref(), Ok(expected), "{source:?}");
        }
    }
    let spelling = Spelling { bytes: Some(BytesFormat::Base64), ..Spelling::default() };
    assert_eq!(convert(column, Source::Json(expected), &spelling).as_deref(), Ok(expected));
}

fn assert_refuses(column: &ColumnInfo, source: Source<'_>, cause: &str) -> Option<Ambiguity> {
    let error = convert(column, source, &Spelling::default()).unwrap_err();
    assert!(error.reason.contains(cause), "{source:?}: {}", error.reason);
    error.ambiguity
}

fn with_mark(decimal_mark: DecimalMark) -> Spelling {
    Spelling { decimal_mark, ..Spelling::default() }
}

#[test]
fn an_integer_is_exact_or_refused() {
    let (integer, plain) = (ColumnType::Integer.into(), Spelling::default());
    assert_converts(
        &integer,
        plain,
        &["3", " 3 ", "+3", "003", "3.0", "3.", "3.0000", "0.3E+01"],
        "3",
    );
    assert_converts(&integer, plain, &["-1234567", "\u{2212}1 234 567", "-1,234,567"], "-1234567");
    assert_converts(&integer, plain, &["0", "-0", "-0.0"], "0");
    assert_converts(&integer, with_mark(DecimalMark::Comma), &["1.000", "1000,0"], "1000");
    assert_converts(&integer, with_mark(DecimalMark::Point), &["1,000", "1000.000"], "1000");
    assert_eq!(convert(&integer, Source::Json("3.000"), &plain).as_deref(), Ok("3"));
    for (text, cause) in [
        ("1.5", "must be an integer, not 1.5"),
        ("", "must be an integer"),
        ("12 34", "must be an integer"),
        ("3 kg", "must be an integer"),
        ("1.000", "decimal comma or separators"),
        ("1,000", "decimal comma or separators"),
        ("1.23457E+11", "exponent"),
        ("9007199254740992.0", "was a float"),
        ("-170141183460469231731687303715884105729", "over 128 bits"),
    ] {
        assert_refuses(&integer, Source::Text(text), cause);
    }
    assert_refuses(&ColumnType::Unsigned.into(), Source::Json("-1"), "at least 0, not -1");
}

#[test]
fn a_decimal_keeps_its_digits() {
    let decimal = column(ColumnType::Decimal, Notation::DecimalString);
    let (plain, unknown) = (Spelling::default(), with_mark(DecimalMark::Unknown));
    assert_converts(&decimal, plain, &["1234.50", "1,234.50", "1'234.50"], r#""1234.50""#);
    assert_converts(&decimal, unknown, &["1234,50", "1.234,50", "1234.50"], r#""1234.50""#);
    assert_converts(&decimal, plain, &["-0.00150", "-1.50e-3"], r#""-0.00150""#);
    assert_converts(&decimal, plain, &["1200", "1.2E+03"], r#""1200""#);
    assert_converts(&decimal, plain, &["1.234"], r#""1.234""#);
    assert_converts(&decimal, plain, &["-inf", "-Infinity"], r#""-Infinity""#);
    for (text, spelling) in
        [("1,234", plain), ("1,5", plain), ("1,234", unknown), ("1.234", unknown)]
    {
        let error = convert(&decimal, Source::Text(text), &spelling).unwrap_err();
        assert_eq!(error.ambiguity, Some(Ambiguity::DecimalMark), "{text}");
    }
    // Without a notation, it is a number only if a float holds it.
    for (json, expected) in
        [("19.90", "19.90"), ("0.30000000000000001", r#""0.30000000000000001""#)]
    {
        let converted = convert(&ColumnType::Decimal.into(), Source::Json(json), &plain);
        assert_eq!(converted.as_deref(), Ok(expected));
    }
}

#[test]
fn floats_booleans_and_uuids_have_one_form() {
    const UUID: &str = "6f1c2a9e-0000-4000-8000-00000000000a";
    let plain = Spelling::default();
    assert_converts(&ColumnType::Float.into(), plain, &["3", "3.00", "0.3e1"], "3.0");
    assert_converts(&ColumnType::Float.into(), plain, &["nan", "NaN"], r#""NaN""#);
    assert_refuses(&ColumnType::Float.into(), Source::Json("1e400"), "too large");
    assert_converts(&ColumnType::Boolean.into(), plain, &["t", "TRUE", "True", "1", "yes"], "true");
    assert_converts(&ColumnType::Boolean.into(), plain, &["f", "FALSE", "0", "0.0"], "false");
    assert_refuses(&ColumnType::Boolean.into(), Source::Json("2"), "true or false");
    let uuid = column(ColumnType::Text, Notation::Uuid);
    let spellings = [&*UUID.to_uppercase(), &UUID.replace('-', ""), &format!("{{{UUID}}}")];
    assert_converts(&uuid, plain, &spellings, &format!("\"{UUID}\""));
    assert_refuses(&uuid, Source::Text("ann"), "must be a UUID");
}

#[test]
fn a_date_is_read_unless_its_order_or_century_is_unknown() {
    let (date, plain) = (column(ColumnType::Time, Notation::DateText), Spelling::default());
    let with_format = |format| Spelling { times: Some(format), ..plain };
    let spellings = [
        "2027-01-31T00:00:00.000",
        "2027-01-31 00:00:00",
        "2027/1/31",
        "31.01.2027",
        "1/31/2027",
        "31-Jan-2027",
        "January 31, 2027",
        "1/31/2027 12:00 AM",
    ];
    assert_converts(&date, plain, &spellings, r#""2027-01-31""#);
    for (format, text) in [
        (TimeFormat::DayFirst, "02/01/2027"),
        (TimeFormat::MonthFirst, "01/02/2027"),
        (TimeFormat::UnixSeconds, "1798848000"),
        (TimeFormat::UnixMilliseconds, "1798848000000.0"),
    ] {
        assert_converts(&date, with_format(format), &[text], r#""2027-01-02""#);
    }
    for (text, cause, ambiguity) in [
        ("02/01/2027", "the day or the month", Some(Ambiguity::DateOrder)),
        ("46389", "unknown unit", Some(Ambiguity::TimeUnit)),
        ("01/31/27", "no century", None),
        ("2027-01-31 10:00", "a time of day", None),
        ("31/02/2027", "must be a time", None),
    ] {
        assert_eq!(assert_refuses(&date, Source::Text(text), cause), ambiguity, "{text}");
    }
}

#[test]
fn a_time_gets_the_notation_of_its_column() {
    let (time, plain) = (|notation| column(ColumnType::Time, notation), Spelling::default());
    let spellings =
        ["2027-01-31 14:00:00+00", "2027-01-31T14:00:00.000+00:00", "1/31/2027 2:00:00 PM"];
    for (notation, expected) in [
        (Notation::OffsetDateTimeText, r#""2027-01-31T14:00:00Z""#),
        (Notation::DateTimeText, r#""2027-01-31T14:00:00""#),
        (Notation::OffsetDateTimeSpaced, r#""2027-01-31 14:00:00.0 +00:00:00""#),
        (Notation::DateTimeSpaced, r#""2027-01-31 14:00:00.0""#),
        (Notation::OffsetDateTimeArray, "[2027,31,14,0,0,0,0,0,0]"),
        (Notation::DateTimeArray, "[2027,31,14,0,0,0]"),
    ] {
        assert_converts(&time(notation), plain, &spellings, expected);
    }
    for unchanged in ["2027-01-31T14:00:00.500Z", "2027-01-31T14:00:00.5-00:30", "infinity"] {
        let expected = format!("\"{unchanged}\"");
        assert_converts(&time(Notation::OffsetDateTimeText), plain, &[unchanged], &expected);
    }
    assert_refuses(&time(Notation::DateTimeText), Source::Text("2027-01-31 14:00+01"), "an offset");
}

#[test]
fn bytes_need_a_known_notation() {
    let (bytes, plain) = (ColumnType::Bytes.into(), Spelling::default());
    assert_converts(&bytes, plain, &[r"\x00ff415c", "AP9BXA=="], r#""AP9BXA==""#);
    for (format, texts) in [
        (BytesFormat::Hex, ["00FF41", "0x00ff41", "X'00ff41'"]),
        (BytesFormat::Base64, ["AP9B", "AP\n9B", r"\x00ff41"]),
        (BytesFormat::Escape, [r"\x00\xFFA", r"\000\377A", r"\000\xff\101"]),
    ] {
        assert_converts(&bytes, Spelling { bytes: Some(format), ..plain }, &texts, r#""AP9B""#);
    }
    for text in ["D41D8CD98F00B204", "test", r"\x00\xFF", r"\000", "b'a'"] {
        assert_eq!(assert_refuses(&bytes, Source::Text(text), "notation"), Some(Ambiguity::Bytes));
    }
}

#[test]
fn json_is_compact_and_unicode() {
    let (json, plain) = (ColumnType::Json.into(), Spelling::default());
    let spaced = "{ \"a b\": [1.10,\n 1e400, \"\\u00e9\\/\\\"\\ud83d\\ude00\"] }";
    for source in [Source::Text(spaced), Source::Json(spaced)] {
        let expected = r#"{"a b":[1.10,1e400,"é/\"😀"]}"#;
        assert_eq!(convert(&json, source, &plain).as_deref(), Ok(expected));
    }
    assert_refuses(&json, Source::Text("{'a': 1}"), "must be JSON");
    assert_refuses(&json, Source::Json(r#"{"a":["\ud83d"]}"#), "surrogate");
    for r#type in [ColumnType::Text, ColumnType::Unknown] {
        assert_refuses(&r#type.into(), Source::Json(r#""\ude00""#), "surrogate");
    }
    assert_refuses(&ColumnType::Text.into(), Source::Json("7"), "must be a string");
}
