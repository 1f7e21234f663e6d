! A hot layer of sooty gas cools by conduction and radiation. Each rank owns a part of a periodic
! line. Radiation is stiff, so each cell takes an implicit step with Newton's method.
!
! Usage: solver PEAK, the highest initial temperature in K. The plain program sums the emission over
! the spectrum, and records it. With -DSURROGATE, it calls the exported network instead, except
! outside the network's training range.
program solver
  use mpi_f08
#ifdef SURROGATE
  use net_mod
#endif
  implicit none
  integer, parameter :: cells = 240, steps = 100
  real(8), parameter :: pi = acos(-1d0)
  real(8), parameter :: conduction = 0.4d0 ! diffusivity * time step / cell size**2
  real(8), parameter :: cooling = 2d-4 ! time step / heat capacity, in K per W/m2
  real(8), allocatable :: position(:), kelvin(:), soot(:), emission(:)
  real(8) :: peak, total, seconds
  integer :: rank, ranks, first, n, i, step, iterations, exact
  character(32) :: argument

  call MPI_Init()
  call MPI_Comm_rank(MPI_COMM_WORLD, rank)
  call MPI_Comm_size(MPI_COMM_WORLD, ranks)
  if (command_argument_count() /= 1) error stop "usage: solver PEAK"
  if (ranks > cells) error stop "each rank needs at least one cell"
  call get_command_argument(1, argument)
  read (argument, *) peak

  first = cells * rank / ranks
  n = cells * (rank + 1) / ranks - first
  allocate (position(n), kelvin(0:n + 1), soot(n), emission(n))
  position(:) = [(pi * (first + i) / cells, i = 1, n)]
  kelvin(1:n) = 600 + (peak - 600) * sin(position)**2
  soot(:) = 1.1d0 + cos(14 * position + 1) ! the optical depth at 1 micrometer

  iterations = 0
  exact = 0 ! the solves that have used the sum
  seconds = MPI_Wtime()
  do step = 1, steps
    call exchange_halo()
    kelvin(1:n) = kelvin(1:n) + conduction * (kelvin(0:n - 1) - 2 * kelvin(1:n) + kelvin(2:n + 1))
    do i = 1, n
      call cool(kelvin(i), soot(i), emission(i))
    end do
#ifndef SURROGATE
    if (popcnt(step) == 1 .or. step == steps) call record() ! the first steps change the most
#endif
  end do
  seconds = MPI_Wtime() - seconds

  call MPI_Allreduce(sum(kelvin(1:n)), total, 1, MPI_DOUBLE_PRECISION, MPI_SUM, MPI_COMM_WORLD)
  call MPI_Allreduce(MPI_IN_PLACE, iterations, 1, MPI_INTEGER, MPI_MAX, MPI_COMM_WORLD)
  call MPI_Allreduce(MPI_IN_PLACE, exact, 1, MPI_INTEGER, MPI_SUM, MPI_COMM_WORLD)
  if (rank == 0) print "(a, f0.2, a, i0, a, f6.2, a, i0, a)", "mean temperature ", total / cells, &
    " K, at most ", iterations, " Newton iterations,", seconds, " s, ", &
    nint(1d2 * exact / (cells * steps)), " % exact"
  call MPI_Finalize()

contains

  subroutine exchange_halo()
    integer :: left, right
    left = modulo(rank - 1, ranks)
    right = modulo(rank + 1, ranks)
    call MPI_Sendrecv(kelvin(n), 1, MPI_DOUBLE_PRECISION, right, 0, &
      kelvin(0), 1, MPI_DOUBLE_PRECISION, left, 0, MPI_COMM_WORLD, MPI_STATUS_IGNORE)
    call MPI_Sendrecv(kelvin(1), 1, MPI_DOUBLE_PRECISION, left, 1, &
      kelvin(n + 1), 1, MPI_DOUBLE_PRECISION, right, 1, MPI_COMM_WORLD, MPI_STATUS_IGNORE)
  end subroutine

  ! Solve t + cooling * q(t) = the old t, to 12 digits.
  subroutine cool(t, depth, q)
    real(8), intent(inout) :: t
    real(8), intent(in) :: depth
    real(8), intent(out) :: q
    real(8) :: old, residual, dq_dt
    integer :: k
    logical :: is_exact
    old = t
    is_exact = .false.
    do k = 0, 20
      call radiate(t, depth, is_exact, q, dq_dt)
      residual = t + cooling * q - old
      iterations = max(iterations, k)
      if (abs(residual) < 1d-12 * old) then
        if (is_exact) exact = exact + 1
        return
      end if
      t = t - residual / (1 + cooling * dq_dt)
    end do
    error stop "Newton's method has not converged"
  end subroutine

  ! Compute the emission q in W/m2, and its derivative with respect to the temperature.
  ! Once is_exact is set, it stays set for the rest of a solve. The network and the sum differ a
  ! little, so Newton's method could otherwise jump between them at the limit of the range.
  subroutine radiate(t, depth, is_exact, q, dq_dt)
    real(8), intent(in) :: t, depth
    logical, intent(inout) :: is_exact
    real(8), intent(out) :: q, dq_dt
#ifdef SURROGATE
    real(8) :: x(NET_INPUTS), y(NET_OUTPUTS), jacobian(NET_OUTPUTS, NET_INPUTS)
    x(NET_IN_TEMPERATURE) = t
    x(NET_IN_SOOT) = depth
    if (.not. all(x >= net_training_min .and. x <= net_training_max)) is_exact = .true.
    if (.not. is_exact) then
      call net_jacobian(1, x, y, jacobian)
      q = y(NET_OUT_EMISSION)
      dq_dt = jacobian(NET_OUT_EMISSION, NET_IN_TEMPERATURE)
      return
    end if
#else
    is_exact = .true.
#endif
    call sum_spectrum(t, depth, q, dq_dt)
  end subroutine

  subroutine sum_spectrum(t, depth, q, dq_dt)
    real(8), intent(in) :: t, depth
    real(8), intent(out) :: q, dq_dt
    real(8), parameter :: c1 = 3.741772d8, c2 = 14387.77d0 ! of Planck's law, for micrometers
    real(8), parameter :: width = 0.004d0 ! of a band, in waves per micrometer
    real(8) :: waves, boltzmann, band
    integer :: k
    q = 0
    dq_dt = 0
    do k = 1, 1000
      waves = k * width
      boltzmann = exp(-c2 * waves / t)
      band = (1 - exp(-depth * waves)) * c1 * waves**3 * boltzmann / (1 - boltzmann) * width
      q = q + band
      dq_dt = dq_dt + band * c2 * waves / t**2 / (1 - boltzmann)
    end do
  end subroutine

#ifndef SURROGATE
  ! Append the number of cells and three arrays to this rank's file.
  subroutine record()
    character(64) :: name
    integer :: unit
    write (name, "(a, i0, a, i0, a)") "peak", nint(peak), "-rank", rank, ".rad"
    open (newunit=unit, file=name, access="stream", position="append", &
      status=merge("replace", "old    ", step == 1))
    write (unit) n, kelvin(1:n), soot, emission
    close (unit)
  end subroutine
#endif
end program
