! Calls the exported closure for the cells of two files, and prints its relative error.
program solver
  use net_mod
  implicit none
  call report("aligned")
  call report("rotated")

contains

  subroutine report(name)
    character(*), intent(in) :: name
    integer, parameter :: n = 1000
    real(8), allocatable :: x(:, :), exact(:, :), anisotropy(:, :)
    integer :: file, i

    ! The inputs of a cell are its 4 invariants, and then the 9 components of each basis tensor.
    allocate (x(NET_INPUTS, n), exact(NET_OUTPUTS, n), anisotropy(NET_OUTPUTS, n))
    open (newunit=file, file=name // ".bin", access="stream", status="old")
    read (file) (x(:, i), exact(:, i), i = 1, n)
    close (file)

    call net_predict(n, x, anisotropy)
    print "(a, ': error', f7.2, ' %')", name, 100 * norm2(anisotropy - exact) / norm2(exact)
  end subroutine
end program
