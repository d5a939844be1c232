# Copies lego's output, with each of the user's values replaced by the name of its variable.
# Some providers take a token in the URL, and lego prints that URL when a request fails.
# The file "masks" has one "NAME VALUE" on each line, the longest value first.
BEGIN {
    while ((getline line < "masks") > 0) {
        count++
        blank = index(line, " ")
        names[count] = substr(line, 1, blank - 1)
        values[count] = substr(line, blank + 1)
    }
}
{
    rest = $0
    for (i = 1; i <= count; i++) {
        masked = ""
        while ((at = index(rest, values[i])) > 0) {
            masked = masked substr(rest, 1, at - 1) "$" names[i]
            rest = substr(rest, at + length(values[i]))
        }
        rest = masked rest
    }
    print rest
    fflush()
}
