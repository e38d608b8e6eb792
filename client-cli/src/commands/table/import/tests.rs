//! `tests/acceptance/etcd_scenarios/table_files.py` imports the files of real programs, and Hearth's own.

use std::io::{Cursor, sink};

use clap::Parser;
use hearth_client::tables::{TableList, TableSummary};
use hearthdb_api::tables::TableInfo;

use super::encoder::RowEncoder;
use super::{Import, types};
use crate::import::catalog::check_room;
use crate::import::input::Input;
use crate::support::output::{Format, Output};

const TYPES: &str = "ID,bigserial\nzip,text\nunit_price,numeric(10,2)\nday,date\nis_paid,boolean\n";
const ROWS: &str = r#"1 {"zip":"007","unit_price":"1234.50","day":"2027-01-02","is_paid":true}
2 {"zip":"","unit_price":null,"day":null,"is_paid":false}"#;

#[derive(Parser)]
struct Arguments {
    #[command(flatten)]
    import: Import,
}

/// Returns a line for each row, with its key and its JSON, or else the notes and the error.
fn import_into(
    entry: Option<&str>,
    types: &str,
    flags: &str,
    file: &[u8],
) -> Result<String, String> {
    let line = format!("import t --primary-key id {flags}");
    let import = Arguments::try_parse_from(line.split_whitespace()).unwrap().import;
    let table = TableSummary::new("t/", entry.map(str::as_bytes));
    let source = |bytes: &[u8]| Box::new(Cursor::new(bytes.to_vec()));
    let mut notes = Vec::new();
    let mut output = Output::to_writers(Format::Table, sink(), &mut notes);
    let stated = (!types.is_empty())
        .then(|| Input::parse_reader(source(types.as_bytes()), &mut output, types::read).unwrap());
    let key_names = import.key_names(&table, stated.as_ref()).unwrap();
    let mut encoder = RowEncoder::new(&import, &table, &key_names, stated.as_ref())?;
    let staged = Input::parse_reader(source(file), &mut output, |input| encoder.stage(input));
    drop(output);
    let mut staged = staged.map_err(|reason| String::from_utf8(notes).unwrap() + &reason)?;
    let rows = staged.read()?.map(Result::unwrap).map(|row| {
        let name = row.key.trim_prefix("t/").trim_start_matches('0');
        format!("{name} {}", str::from_utf8(&row.value).unwrap())
    });
    Ok(Vec::from_iter(rows).join("\n"))
}

fn import(types: &str, flags: &str, file: &str) -> Result<String, String> {
    import_into(None, types, flags, file.as_bytes())
}

#[test]
fn every_way_to_save_a_table_gives_the_same_rows() {
    let csv = "id,zip,unit_price,day,is_paid\n1,007,1234.50,2027-01-02,t\n2,\"\",,,f\n";
    let lines = r#"{"id":1,"zip":"007","unit_price":1234.50,"day":"2027-01-02","is_paid":true}
        {"ID":2.0,"zip":"","unitPrice":null,"day":null,"is_paid":0}"#;
    let german = "Umsätze\r\n;;\r\nId;ZIP;Unit Price;Day;Is Paid;\r\n\
        1;007;1.234,50;02.01.2027;TRUE;\r\n;;;;;\r\n2;\"\";;;FALSE;";
    let pandas = ",id,zip,unit_price,day,is_paid\n0,1.0,007,1234.50,2027-01-02 00:00:00,True\n\
        1,2.0,\"\",,,False\n";
    for (flags, file) in [
        ("", csv),
        ("", &csv.replace(',', "\t")),
        ("", &csv.replace(',', "|").replace('\n', "\r")),
        ("", &csv.replace(',', ", ")),
        ("", &format!("\u{feff}[Draft], 2027\n\n{csv} \n\n")),
        ("", &format!("ID\n{}", csv.replace(',', "|"))),
        ("", &format!("ID,,,,\n{csv}")),
        ("--null NULL", &csv.replace(",,,", ",NULL,NULL,")),
        ("--decimal-mark comma", &csv.replace("1234.50", "\"1234,50\"")),
        ("--dates unix-ms", &lines.replace("\"2027-01-02\"", "1798848000000")),
        ("--dates dmy", german),
        ("", pandas),
        ("", lines),
        ("", &lines.replace(',', ",\r\n  ")),
        ("", &format!("[{}]", lines.replace('\n', ","))),
    ] {
        assert_eq!(import(TYPES, flags, file).as_deref(), Ok(ROWS), "{file}");
    }
    let utf16 = Vec::from_iter(format!("\u{feff}{csv}").encode_utf16().flat_map(u16::to_le_bytes));
    assert_eq!(import_into(None, TYPES, "", &utf16).as_deref(), Ok(ROWS));
}

#[test]
fn a_file_that_could_be_misread_is_refused_with_its_cause() {
    for (file, cause) in [
        ("id,day\n1,02/01/2027\n", "line 2: the column day is \"02/01/2027\", which may begin"),
        ("id,day\r1,\r2,2/1/2027\r", "line 3: the column day"),
        ("id,unit_price\n1,\"1,234\"\n", "or pass --decimal-mark point"),
        ("id;unit_price\n1;1.234\n", "or pass --decimal-mark point"),
        ("id,zip\n1,NULL\n", "pass --null 'NULL'"),
        ("id,is_paid\n1,NA\n", "pass --null 'NA'"),
        ("id\tzip\n1\ta\\nb\n", "text format of COPY"),
        ("id,zip\n1,a,b\n", "3 cells instead of 2"),
        ("id,zip\n1\n", "1 cell instead of 2"),
        ("id,zip\n1,\"a\n2,b\n", "line 2: the quotes are malformed"),
        ("id,zip\n1,a\nid,zip\n", "line 3: the row repeats the header"),
        ("id,,zip\n1,x,a\n", "column 2 has the value \"x\", but no name"),
        ("id,zip,ZIP\n1,a,b\n", "the column \"zip\" appears twice"),
        ("id,city\n1,Oslo\n", "the column city has no type"),
        ("id,tags\n1,\"[1]\"\n", "may be text or JSON"),
        ("number,zip\n1,a\n", "header names the key (id)"),
        (r#"[{"id":1},{"id":1}]"#, "element 2: the key \"1\" appears more than once"),
        (r#"[{"id":1},{"id":2}"#, "the array has no `]`"),
        (r#"[{"id":1},{"id":2"#, "element 2, on line 1: the JSON is truncated"),
        (r#"{"id":1,"unit_price": -Infinity}"#, "JSON has no NaN"),
        (r#"{"id":{"0":1}}"#, "orient=\"records\""),
        (r#"{"id":1,"other":["\ud83d"]}"#, "surrogate"),
    ] {
        let error = import(TYPES, "", file).unwrap_err();
        assert!(error.contains(cause), "{file}: {error}");
    }
    assert!(import("", "", "id\n1\n").unwrap_err().contains("Pass --types"));
}

#[test]
fn the_first_errors_are_shown_and_all_are_counted() {
    let error = import(TYPES, "", &format!("id\n{}", "x\n".repeat(57))).unwrap_err();
    assert_eq!(error.matches("hearth: line").count(), 20, "{error}");
    assert!(error.ends_with("57 rows were refused, of which the first 20 are shown"), "{error}");
}

#[test]
fn rows_may_span_the_windows_of_the_input() {
    let note =
        |id: usize| format!("é{}", "x".repeat(id * id % 97 + usize::from(id == 500) * 200_000));
    let join = |row: &dyn Fn(usize) -> String, glue| Vec::from_iter((1..3000).map(row)).join(glue);
    let expected = join(&|id| format!(r#"{id} {{"n":-{id}.5,"note":"{}\n"}}"#, note(id)), "\n");
    let object = |id| format!(r#"{{"id":{id},"n":-{id}.5,"note":"{}\n"}}"#, note(id));
    let csv = join(&|id| format!("{id},-{id}.5,\"{}\n\"", note(id)), "\r\n");
    for file in
        [join(&object, "\n"), format!("[{}]", join(&object, ",")), format!("id,n,note\n{csv}")]
    {
        assert!(import("id,int\nn,real\nnote,text", "", &file).unwrap() == expected);
    }
}

#[test]
fn arrays_of_postgresql_get_the_type_of_their_elements() {
    let types = "id,int\ngrid,integer[][]\ntags,text[]\n";
    let expected = r#"1 {"grid":[[1,2],[null,4]],"tags":["a\"b","NULL",null,"1",""]}"#;
    for file in [
        "id,grid,tags\n1,\"{{1,2},{NULL,4}}\",\"{\"\"a\\\"\"b\"\",\"\"NULL\"\",NULL,1,\"\"\"\"}\"\n",
        r#"{"id":1,"grid":"[[1.0, 2], [null, 4]]","tags":["a\"b","NULL",null,"1",""]}"#,
    ] {
        assert_eq!(import(types, "", file).as_deref(), Ok(expected), "{file}");
    }
    assert!(import(types, "", "id,grid\n1,{1\n").unwrap_err().contains("must be an array"));
}

#[test]
fn the_types_of_an_application_apply_under_any_name() {
    let entry = r#"{"key":["uuid"],"columns":["email","team"],"has_application":true,"types":{
        "email":{"type":"text","is_not_null":true,"is_required":true,"aliases":["mail"]},
        "team":{"type":"text","notation":"uuid"}}}"#;
    let (upper, lower) =
        ("6F1C2A9E00004000800000000000000A", "6f1c2a9e-0000-4000-8000-00000000000a");
    let import = |file: String| import_into(Some(entry), "", "", file.as_bytes());
    let expected = format!(r#"{lower} {{"email":"","team":"{lower}"}}"#);
    assert_eq!(import(format!("ID,mail,Team\n{upper},,{upper}\n")), Ok(expected));
    let error = import(format!("id,team\n{upper},\n")).unwrap_err();
    assert!(error.contains("the column email is required"), "{error}");
}

#[test]
fn a_row_that_is_no_object_is_its_value() {
    let entry = r#"{"key":["integer"],"columns":[],"types":{"value":{"type":"unsigned"}}}"#;
    assert_eq!(import_into(Some(entry), "", "", b"id,value\n1,3.0\n").as_deref(), Ok("1 3"));
    assert_eq!(import("id,int\nn,int", "--value n", "id,n\n1,3.0\n").as_deref(), Ok("1 3"));
}

#[test]
fn a_table_stays_within_the_limits_of_the_other_commands() {
    let with_columns = |count: usize| {
        let fields = String::from_iter((1..count).map(|column| format!(r#","c{column}":1"#)));
        import("", "", &format!(r#"{{"id":1{fields}}}"#))
    };
    with_columns(1000).unwrap();
    assert!(with_columns(1001).unwrap_err().contains("over 1000 columns"));

    let entry = br#"{"key":["integer"],"columns":[]}"#;
    let items = (0..1000).map(|it| TableSummary::new(&format!("t{it}/"), Some(entry))).collect();
    let tables = TableList { revision: 1, is_restricted: false, items };
    let small = TableInfo::default();
    let large = TableInfo { columns: vec!["c".repeat(4 << 20)], ..TableInfo::default() };
    check_room(&tables, &[("t0/", &small)]).unwrap();
    for (entry, cause) in [(("new/", &small), "1001 tables"), (("t0/", &large), "bytes; the limit")]
    {
        let error = check_room(&tables, &[entry]).unwrap_err().to_string();
        assert!(error.contains(cause), "{error}");
    }
}
