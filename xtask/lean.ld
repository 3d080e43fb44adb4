/* The lean binaries that a panic ends are linked without tables for unwinding: a tenth of their size. */
SECTIONS
{
  /DISCARD/ : { *(.eh_frame) *(.eh_frame_hdr) *(.gcc_except_table) *(.gcc_except_table.*) *(.comment) }
}
INSERT BEFORE .interp;

/* The kernel maps code in pieces of 64 KB, with one page fault each. Code that a command never runs
   is therefore kept apart from code that it does run. The patterns match mangled names; one that
   stops matching costs only speed. */
SECTIONS
{
  /* Backtraces, error paths and the less common commands. */
  .text.rare : {
    *(.text._R*gimli* .text._R*addr2line* .text._R*backtrace* .text._R*rustc_demangle*)
    *(.text._R*miniz_oxide* .text._R*7process*Command* .text._R*flt2dec* .text._R*dec2flt*)
    *(.text._R*3fmt5Debug* .text._ZN*core..fmt..Debug* .text._ZN*runtime..error*)
    *(.text._ZN13shoal_runtime8commands10checkpoint* .text._ZN13shoal_runtime8commands4spec*)
    *(.text._ZN13shoal_runtime8commands6limits* .text._ZN13shoal_runtime8commands6mounts*)
    *(.text._ZN13shoal_runtime8commands8features* .text._ZN13shoal_runtime8commands5batch*)
    *(.text._ZN7runtime4host10checkpoint* .text._ZN7runtime4host4criu*)
    *(.text._ZN7runtime4host6events*)
    *(.text._ZN7runtime4host6mounts* .text._ZN7runtime4host6update* .text._ZN7runtime4host5hooks*)
    *(.text._ZN7runtime4host6cgroup5stats* .text._ZN7runtime4host6cgroup7systemd*)
    *(.text._ZN7runtime4host6cgroup7resctrl* .text._ZN3oci4spec*9serialize*)
    *(.text._ZN13shoal_runtime8commands4exec* .text._ZN7runtime4host4exec*)
    *libgcc_eh.a:*(.text .text.*)
  }
  /* Creating a container, which `state`, `start`, `kill` and `delete` never do. */
  .text.launch : {
    *(.text._ZN3oci4spec* .text._ZN*oci..spec* .text._ZN7runtime4plan*)
    *(.text._ZN7runtime10namespaces* .text._ZN7runtime4host9handshake*)
    *(.text._ZN7runtime4host5stage* .text._ZN7runtime4host6launch*)
    *(.text._ZN7runtime4host6cgroup5limit* .text._ZN7runtime4host6cgroup4make*)
    *(.text._ZN13shoal_runtime8commands3run* .text._ZN13shoal_runtime8commands6create*)
  }
}
INSERT BEFORE .text;
