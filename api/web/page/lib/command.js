// Builds the command lines that dialogs show. The overview does not load it.

/** Joins words to a command line, quoted for a POSIX shell. @param {string[]} words */
export const commandLine = (words) =>
  words.map((word) => (/^[\w@%+=:,./-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`)).join(" ");

/** Builds a command line of shoal. @param {...(string | string[])} words */
export const shoal = (...words) => commandLine(["shoal", ...words.flat()]);
