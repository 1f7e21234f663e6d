! Calls net_predict_domain on the square of x.bin for 0.1 s, writes y.bin, and prints the seconds
! per call.
program grid_caller
  use net_mod
  implicit none
  real(8), allocatable :: x(:, :, :), y(:, :, :)
  real(8) :: start, now
  integer :: bytes, n, calls, i

  open (10, file="x.bin", access="stream")
  inquire (10, size=bytes)
  n = nint(sqrt(real(bytes / (8 * NET_INPUTS))))
  allocate (x(NET_INPUTS, n, n), y(NET_OUTPUTS, n, n))
  read (10) x
  do i = 1, 3
    call net_predict_domain(x, y, order=[2, 3, 1])
  end do
  calls = 0
  call cpu_time(start)
  do
    do i = 0, 5000 / (n * n)
      call net_predict_domain(x, y, order=[2, 3, 1])
      calls = calls + 1
    end do
    call cpu_time(now)
    if (now - start > 0.1) exit
  end do
  open (11, file="y.bin", access="stream", status="replace")
  write (11) y
  print *, (now - start) / calls
end program
